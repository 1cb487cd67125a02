"""A joining machine that sleeps, loses its connections, and wakes up with another address."""

import os
import re
import signal
import struct
import time

import pytest

from training_runs import wait_until
from two_hosts import LIMIT_S, Host, two_hosts

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.root]

SLEEP_S = 8.0
"""Long enough for the first machine to close the connections and to forget the laptop."""

LOOP = """
import os, time, torch, lasgd

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
averaging = lasgd.attach(model, optimizer, seconds=10**6, batch_size=8)
for step, _ in enumerate(averaging.batches([os.getpid()])):
    model(torch.randn(8, 4)).sub(1).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
    if step % 20 == 0:
        print("members:", averaging.world_size)
    if os.path.exists("../stop"):
        averaging.stop(final_average=True)
print("weights:", model.weight.tolist(), "of", averaging.world_size)
"""

# The ranks are forked from their launcher, and so inherit its clock and its constants.
LAUNCHER = """
import mmap, struct, sys, time
from lasgd.__main__ import main
from lasgd.network.messaging import authentication
from lasgd.network.messaging import messenger

with open("clock", "rb") as file:
    offset = mmap.mmap(file.fileno(), 8, access=mmap.ACCESS_READ)
time.monotonic = lambda real=time.monotonic: real() + struct.unpack("d", offset)[0]
# These shorten the test. Each sleep counts as one of more than ten minutes.
messenger.FORGET_S = 6.0
authentication.DEAD_CONNECTION_S = 4.0
sys.exit(main())
"""


class Machine:
    def __init__(self, host: Host, options: str):
        self.host = host
        self._offset_s = 0.0
        (host.folder / "clock").write_bytes(struct.pack("d", 0.0))
        words = ("run", "--elastic", *options.split(), "../loop.py")
        self.process = host.start("-c", LAUNCHER, *words, XDG_CACHE_HOME=str(host.folder))

    def wait_members(self, count: int) -> None:
        seen = len(self.host.said)
        try:
            wait_until(lambda: f"members: {count}" in self.host.said[seen:], f"{count} members")
        except TimeoutError:
            pytest.fail(f"not {count} members:\n{re.sub('members: .*.', '', self.host.said)}")

    def sleep(self) -> None:
        self.asleep_s = time.monotonic()
        self._signal(signal.SIGSTOP)
        self.shell("nft add table inet sleep")
        self.shell(
            "nft 'add chain inet sleep in { type filter hook input priority 0; policy drop; }'"
        )

    def wake(self, counted_s: float) -> None:
        """Continues all processes, whose monotonic clock has advanced by `counted_s` meanwhile."""
        self._offset_s += counted_s - (time.monotonic() - self.asleep_s)
        with open(self.host.folder / "clock", "r+b") as file:
            file.write(struct.pack("d", self._offset_s))
        self.shell("nft delete table inet sleep")
        self._signal(signal.SIGCONT)

    def change_address(self) -> None:
        new = self.host.address.rpartition(".")[0] + ".250"
        self.shell(f"ip -4 addr flush dev link0; ip addr add {new}/24 dev link0")

    def shell(self, script: str) -> None:
        result = self.host.run(script)
        assert result.returncode == 0, result.stderr

    def _signal(self, number: int) -> None:
        for pid in self.host.pids():
            os.kill(pid, number)


def test_a_laptop_rejoins_after_sleeping_with_either_kind_of_clock_and_a_new_address(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    with two_hosts(tmp_path) as both:
        if both.hosts[0].run("nft list ruleset").returncode:
            pytest.skip("nftables is not available")
        first = Machine(both.hosts[0], "--machines 2 --invitation-file ../invitation")
        wait_until((tmp_path / "invitation").exists, "the invitation")
        laptop = Machine(both.hosts[1], "--join ../invitation")
        laptop.wait_members(2)

        # The monotonic clock counts the time asleep on Windows, but not on macOS and Linux.
        for counted_s, moves in [(0.0, False), (8 * 3600.0, True)]:
            laptop.sleep()
            while time.monotonic() < laptop.asleep_s + SLEEP_S:
                first.wait_members(1)
            if moves:
                laptop.change_address()
            laptop.wake(counted_s)
            first.wait_members(2)

        (tmp_path / "stop").touch()
        assert [first.process.wait(LIMIT_S), laptop.process.wait(LIMIT_S)] == [0, 0]
        results = [re.findall("weights: .*", host.said) for host in both.hosts]
        assert results[0] == results[1] and results[0][0].endswith("of 2")
        assert "replac" not in laptop.host.said
