"""Runs the main program, and tells the user and the other machines how the run goes."""

from __future__ import annotations

import time

from lasgd.launcher.instrumentation.gain import describe_end
from lasgd.launcher.instrumentation.settings import ProgramSettings
from lasgd.launcher.machine_registry import MachineRegistry
from lasgd.launcher.processes.notices import print_notice, record
from lasgd.launcher.program_processes import NO_STEP, ProgramProcesses, shell_code
from lasgd.library.core.run_state.timeouts import POLL_INTERVAL_S

LINGER_S = 1.0
"""How long the first machine stays for the others to learn the exit code."""


def run_main_program(
    processes: ProgramProcesses, settings: ProgramSettings, registry: MachineRegistry
) -> int:
    """Returns the main program's exit code, after saying how much time the helpers have saved."""
    startup_s = time.process_time()  # of the launcher, which has only imported modules so far
    begin_s = time.perf_counter() - startup_s
    state = ""

    def report() -> bool:
        nonlocal state
        while not registry.events.empty():
            print_notice(registry.events.get())
        if registry.gain.state != state:
            state = registry.gain.state
            record("state", state)
        return False

    code = shell_code(processes.run(settings, should_kill=report))
    report()
    summary = ""
    if processes.state is not None and (code == 0 or registry.gain.shares):
        summary = describe_end(registry.gain, time.perf_counter() - begin_s, startup_s)
        print_notice(summary)
    elif code == 0:
        print_notice(f"no optimizer step was seen. {NO_STEP}")

    registry.end(code, summary)
    deadline_s = time.perf_counter() + LINGER_S
    while registry.is_needed and time.perf_counter() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
    return code
