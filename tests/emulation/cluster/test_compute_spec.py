"""The parser of --compute."""

from __future__ import annotations

from itertools import islice

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lasgd.emulation.cluster.compute_models import (
    ConstantStepTime,
    LogNormalStepTime,
    RecordedStepTimes,
    StepTimesWithStalls,
    StepTimesWithStragglers,
)
from lasgd.emulation.cluster.spec import parse_compute
from lasgd.library.common.errors import ConfigurationError, DataError
from lasgd.library.run_folder.timeline import Timeline, write_chrome_trace


@pytest.mark.parametrize(
    "text, model",
    [
        ("100ms", ConstantStepTime(0.1)),
        (" 1.5S ", ConstantStepTime(1.5)),
        ("lognormal=100ms,sigma=0.2", LogNormalStepTime(0.1, 0.2, 7)),
        ("LogNormal = 100ms , sigma = .2", LogNormalStepTime(0.1, 0.2, 7)),
        ("100ms+straggler=last:4x", StepTimesWithStragglers(ConstantStepTime(0.1), {3: 4.0})),
        ("100ms+straggler=1:1x", ConstantStepTime(0.1)),
        ("100ms+stall=1s@1%", StepTimesWithStalls(ConstantStepTime(0.1), 1.0, 0.01, 7)),
        (
            "lognormal=100ms,sigma=0.2+stall=1s@1%+straggler=0:2x",
            StepTimesWithStalls(
                StepTimesWithStragglers(LogNormalStepTime(0.1, 0.2, 7), {0: 2.0}), 1.0, 0.01, 7
            ),
        ),
    ],
)
def test_text_becomes_a_model(text, model):
    assert parse_compute(text, 4, 7) == model


@pytest.mark.parametrize("name", ["Timeline.gz", "a+b.gz", "link=20mbit+straggler=last:4x.gz"])
def test_a_trace_is_read_from_a_file_of_any_name(tmp_path, name):
    path = tmp_path / name
    timeline = Timeline(0)
    timeline.add("compute", 0.0, 0.25)
    timeline.add("compute", 0.25, 0.75)
    write_chrome_trace(path, [timeline])
    assert parse_compute(f"trace={path}", 4, 0) == RecordedStepTimes(((0.25, 0.5),))
    slowed = parse_compute(f"trace={path} + Straggler=0:2x", 4, 0)
    assert list(islice(slowed.durations(0), 2)) == [0.5, 1.0]


@pytest.mark.parametrize(
    "text, shown",
    [
        (
            "",
            "'' is not a duration (a positive decimal number and s or ms or us). Expected 100ms, "
            "lognormal=",
        ),
        ("100", "compute term '100': '100' is not a duration"),
        ("0ms", "Expected 1us to 3600s"),
        ("lognorml=100ms,sigma=0.2", "Did you mean 'lognormal'?"),
        ("lognormal", "`lognormal` needs a value. Expected lognormal=100ms,sigma=0.2"),
        (
            "lognormal=100ms",
            "sigma is '', not a positive decimal number. Expected lognormal=100ms,sigma=0.2",
        ),
        ("lognormal=100ms,sigma=-1", "sigma is '-1'"),
        ("lognormal=100ms,sigma=99", "sigma is 99.0; expected 0 to 10"),
        ("lognormal=100ms,sgma=0.2", "Did you mean 'sigma'?"),
        ("lognormal=100ms,sigma=1,sigma=1", "`sigma=` is given twice"),
        ("lognormal=fast,sigma=1", "'fast' is not a duration"),
        ("trace", "`trace` needs a value"),
        ("trace=", "the file name is missing. Expected trace=runs/first/timeline.json.gz"),
        ("straggler=last:4x", "the step time must come first. Expected 100ms+straggler=last:4x"),
        ("100ms+stragler=last:4x", "Did you mean 'straggler'?"),
        ("100ms+step=100ms", "term 'step' is not known. Known: stall, straggler."),
        ("100ms+lognormal=100ms,sigma=1", "step times are given twice"),
        ("100ms+", "the term is empty"),
        ("100ms+straggler=7:4x", "no rank 7 among 4 ranks"),
        ("100ms+stall=1s", "Expected stall=1s@1%"),
    ],
)
def test_an_invalid_spec_is_refused_with_the_term_and_what_was_expected(text, shown):
    with pytest.raises(ConfigurationError) as refused:
        parse_compute(text, 4, 0)
    assert shown in str(refused.value)


def test_a_trace_that_does_not_exist_is_named():
    with pytest.raises(DataError, match=r"nowhere\.gz .* No such file"):
        parse_compute("trace=nowhere.gz+stall=1s@1%", 4, 0)


@given(st.text(alphabet="lognrmaistceup=:@%+,.0123456789xms -", max_size=30))
def test_no_text_raises_anything_but_a_configuration_error(text):
    try:
        assert next(parse_compute(text, 4, 0).durations(0)) > 0
    except ConfigurationError:
        return
