"""The placeholder {TOTAL/ranks}, and the machines that a start may have with it."""

import itertools
import random
import sys

import pytest

from lasgd.commands.app import main
from lasgd.errors import ConfigurationError
from lasgd.launcher.ddp.history import History
from lasgd.launcher.ddp.machine_selection import select_machines
from lasgd.launcher.ddp.offers import Offer, RunSettings
from lasgd.launcher.ddp.placeholders import check_range, fill, find_totals


@pytest.mark.parametrize(
    ("word", "filled"),
    [
        ("{12/ranks}", "3"),
        ("--accumulation={12/ranks}", "--accumulation=3"),
        ('{"steps": {12/ranks}, "name": "{}"}', '{"steps": 3, "name": "{}"}'),
        (r"train -a {12/ranks} -b {8/ranks} \1 ${HOME}", r"train -a 3 -b 2 \1 ${HOME}"),
    ],
)
def test_a_placeholder_is_divided_wherever_it_stands(word, filled):
    assert find_totals([word])[0] == 12 and fill([word], 4) == [filled]


@pytest.mark.parametrize(
    "word",
    [
        *("{}", "{", "}", "{{}}", "{0}", "{rank}", "{ranks}", "{1/2}", "{/}", "16/ranks"),
        *("{epoch}-{train/loss:.2f}", "{train/loss}", "{val/rank}", "shard-{000..123}.tar"),
        *('{"a": 1}', 'print(f"{1/n}")', "${1/ranks}", "${1/a/b}", r"\d{2}/\d{4}", "logs/{a,b}"),
    ],
)
def test_other_braces_stay_text(word):
    assert find_totals([word]) == () and fill([word], 4) == [word]


@pytest.mark.parametrize(
    "word",
    [
        *("{16/rank}", "{16/rnaks}", "{16/RANKS}", "{16/machines}", "{16/world_size}", "{16/}"),
        *("{16 / ranks}", "{16//ranks}", r"{16\ranks}", "{ranks/16}", "{16/ranks", "{N/ranks}"),
        *("{0/ranks}", "{-4/ranks}", "{1.5/ranks}", "{/ranks}", "{12345678901/ranks}"),
        *("--steps={16/gpus}", "train --steps {16/rank} --fast"),
    ],
)
def test_a_misspelt_placeholder_gets_an_example(word):
    with pytest.raises(ConfigurationError, match=r"is not a placeholder.* \{16/ranks\}$"):
        find_totals([word])


@pytest.mark.parametrize(
    ("options", "argument", "expected"),
    [
        ("--machines=1:4", "8", "{16/ranks}, or add --any-world-size"),
        ("--machines=2:3", "{7/ranks}", "2 to 3 machines with 1 rank each cannot divide {7/ranks}"),
        ("--machines=1:2 --ranks=8", "{4/ranks}", "such as {16/ranks}"),
        ("--ranks=3", "{4/ranks}", "such as {6/ranks}"),
        ("--ranks=3", "{12/ranks},{8/ranks}", "such as {9/ranks}"),
        ("--hosts=localhost,localhost --ranks=2", "{6/ranks}", "such as {8/ranks}"),
        ("--join=127.0.0.1:1", "{4/rank}", "{4/rank} is not a placeholder"),
    ],
)
def test_a_mistake_is_refused_at_once_in_one_sentence(options, argument, expected, capsys):
    ranks = [] if "--ranks" in options else ["--ranks=1"]
    assert main(["run", *options.split(), *ranks, "--", sys.executable, argument]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert expected in line and ". " not in line


def test_other_machines_may_have_other_ranks_than_the_first():
    check_range([6], 2, 2, own_ranks=4, other_ranks=None)


def test_a_start_has_the_most_ranks_with_which_the_total_batch_stays_the_same():
    """Compares the selection with a search of all subsets."""
    choices = random.Random(0)
    for _ in range(500):
        ranks = choices.choices([1, 1, 2, 3, 4, 8], k=choices.randint(1, 6))
        minimum, extra = choices.randint(1, 3), choices.randint(0, 3)
        totals = tuple(choices.choices([4, 6, 12, 16, 24], k=choices.randint(0, 2)))
        history = History(first_ranks=choices.randint(1, 8))
        settings = RunSettings(minimum, 1, None, extra_machines=extra, totals=totals)
        offers = {str(index): Offer("", n, "a:1", {}, False) for index, n in enumerate(ranks)}

        sizes = {
            ranks[0] + sum(others)
            for count in range(minimum - 1, minimum + extra)
            for others in itertools.combinations(ranks[1:], count)
        }
        if totals:
            allowed = {size for size in sizes if all(total % size == 0 for total in totals)}
        else:
            allowed = sizes & {history.first_ranks}
        selected = select_machines(offers, settings, history)
        assert sum(offer.ranks for offer in selected.values()) == max(allowed, default=0)
        assert not selected or ("0" in selected and minimum <= len(selected) <= minimum + extra)
