"""The forecast for more machines, which `lasgd selftest --link` computes without measuring."""

import re
from pathlib import Path

import pytest

from lasgd.commands.app import main
from lasgd.selftest.scaling import CENSUS_DELAYS, CENSUS_EFFICIENCY, Scenario, read_efficiency

PROGRAM = ["selftest", "--parameters=350M", "--step-time=0.5"]


@pytest.fixture
def forecast(capsys):
    def forecast(*options):
        assert main([*PROGRAM, *options]) == 0
        return capsys.readouterr().out

    return forecast


def test_the_efficiencies_are_those_of_the_published_census():
    page = (Path(__file__).parents[2] / "docs/results/census.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (\d+) ranks, D = (\d+) \| \d \|.*?\| ([\d.]+) \|", page, re.MULTILINE)
    published = {(int(ranks), int(delay)): min(1.0, float(mean)) for ranks, delay, mean in rows}
    for machines in CENSUS_EFFICIENCY:
        for delay in CENSUS_DELAYS:
            assert read_efficiency(machines, delay) == pytest.approx(published[machines, delay])


def test_the_efficiency_keeps_falling_on_links_that_are_slower_than_those_of_the_census():
    assert read_efficiency(4, 1000) < read_efficiency(4, 100) < read_efficiency(4, 0.01) <= 1


def test_ddp_waits_for_a_ring_and_lasgd_only_for_the_programs_collectives():
    scenario = Scenario(10**9, 3.0, 10**8, latency_s=0.5, collectives=2, rounds_s=0.0)
    two = scenario.predict(2)
    assert two.ddp_speed == pytest.approx(2 * 3 / (1 + 10 + 1 + 1))
    assert two.speed == pytest.approx(2 * 3 / (3 + 1))


def test_on_a_fast_link_lasgd_stays_exact_and_ddp_is_said_to_be_enough(forecast):
    eight = Scenario(10**6, 1.0, 10**10, latency_s=0.0).predict(8)
    assert eight.efficiency == 1 and eight.speed == eight.ddp_speed
    assert "Plain DDP would be about as fast" in forecast("--link=400Gbit")


def test_it_says_plainly_whether_one_machine_is_as_good(forecast):
    link = "--link=100Mbit", "--round-trip=80ms"
    assert "Two machines would train 1.9 times as fast" in forecast(*link)
    assert "One machine is as good as two" in forecast(*link, "--collectives=33")
    assert "One machine is as good: even 8" in forecast(*link, "--collectives=200")


def test_a_link_far_beyond_what_was_measured_gets_no_promise(forecast):
    assert "must last far longer than the 2.0 min" in forecast("--link=100Mbit")
    (line,) = forecast("--link=1Mbit").splitlines()
    assert line.startswith("Forecast: count on one machine only")


@pytest.mark.parametrize("link", ["100 Mbit/s", "100Mbps", "0.1gbit", "100Mb/s", "100 MBit\r"])
def test_a_link_may_be_written_as_people_write_it(forecast, link):
    typed = forecast(f"--link={link}", "--round-trip=80 ms")
    assert typed == forecast("--link=100mbit", "--round-trip=0.08s")


@pytest.mark.parametrize(
    "options",
    [
        "--link=100",
        "--link=100MB/s",
        "--link=100MBps",
        "--link=0Mbit",
        "--link=1e9Gbit",
        "--link=1Gbit --round-trip=80",
        "--link=1Gbit --round-trip=-1ms",
        "--link=1Gbit --collectives=nan",
        "--link=1Gbit --parameters=350",
        "--link=1Gbit --parameters=9e99B",
        "--link=1Gbit --step-time=0",
        "--link=1Gbit --step-time=inf",
        "--round-trip=80ms",
    ],
)
def test_an_impossible_value_gets_one_sentence_with_an_example(options, capsys):
    unique = {word.partition("=")[0]: word for word in PROGRAM + options.split()}
    assert main(list(unique.values())) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(r"(such as|as in) .*\d", line)
