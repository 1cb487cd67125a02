"""The command `lasgd doctor` on one host."""

from lasgd.commands import doctor
from lasgd.commands.app import main
from lasgd.commands.host_checks import DiagnosticResult, failure


def test_the_exit_code_is_1_only_if_something_is_wrong(monkeypatch, capsys):
    found = [
        DiagnosticResult("cores", "2"),
        DiagnosticResult("host name", "localhost", "On several hosts, rename it."),
    ]
    monkeypatch.setattr(doctor, "check_host", lambda _: found)
    assert main(["doctor"]) == 0
    assert capsys.readouterr().out.startswith("This machine can train. The notes")
    found.append(failure("disk", "0 GB free", "Free some space."))
    assert main(["doctor"]) == 1
    output = capsys.readouterr().out
    assert output.startswith("This machine cannot train: 0 GB free. Free some space.\n")
    assert output.endswith("error disk: 0 GB free\n      -> Free some space.\n")


def test_text_from_another_host_is_escaped(capsys):
    assert doctor.print_results([DiagnosticResult("host", "\x1b[2J\x9b1m", "Rename \x1b[8mit.")])
    assert capsys.readouterr().out == "note  host: \\x1b[2J\\x9b1m\n      -> Rename \\x1b[8mit.\n"


def test_an_invalid_invitation_is_reported_before_any_check(capsys):
    assert main(["doctor", "--join", "lasgd-1-incomplete"]) == 2
    output = capsys.readouterr()
    assert "invitation" in output.err and "lasgd-1-incomplete" not in output.err and not output.out
