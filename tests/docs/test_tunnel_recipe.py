"""Sets up the tunnel from docs/how-to/wireguard.md between two network namespaces."""

from __future__ import annotations

import re

import pytest
from documents import blocks

from two_hosts import Host, two_hosts

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.timeout(240)]

KEYS, CONFIGURATION, START = (block.text for block in blocks("docs/how-to/wireguard.md", "text"))
PLACEHOLDER = "PUBLIC-KEY-OF-THE-OTHER-HOST"
AVERAGE = """
import torch
from lasgd.rendezvous.torchrun import wait_transport
group = wait_transport(60.0)
sums = torch.full((100_000,), 1.0 + group.rank)
group.wait_all_reduce(torch.zeros(1), sums, 30.0)
group.leave()
assert sums.eq(3).all(), sums
"""

# Hosts on one machine share its files, so each gets folders of its own for those of WireGuard.
OWN_FILES = """
mkdir -p /run/wireguard etc run
mount --bind etc /etc/wireguard
mount --bind run /run/wireguard
"""
NEEDED = """
command -v wg-quick
nft list tables
command -v wireguard-go || { ip link add wg0 type wireguard && ip link del wg0; }
"""
NOTHING_ELSE = """
nft add chain inet lasgd link '{ type filter hook input priority 1; }'
nft add rule inet lasgd link iifname link0 udp dport != 51820 drop
nft add rule inet lasgd link iifname link0 meta l4proto != udp drop
"""


def run(host: Host, script: str) -> str:
    ended = host.run(OWN_FILES + script)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


def test_ranks_average_through_the_tunnel_while_the_link_lets_nothing_else_pass(tmp_path):
    with two_hosts(tmp_path) as both:
        first, second = both.hosts
        if (needed := first.run(NEEDED)).returncode:
            pytest.skip(f"WireGuard and nftables are needed: {needed.stderr.strip() or 'not installed'}")
        key_of_first, key_of_second = (run(host, KEYS).strip() for host in both.hosts)
        for_first = CONFIGURATION.replace(PLACEHOLDER, key_of_second)
        for_second = CONFIGURATION.replace(PLACEHOLDER, key_of_first).replace("second-host", "first-host")
        for_second = re.sub(r"10\.77\.0\.([12])", lambda found: f"10.77.0.{3 - int(found[1])}", for_second)
        for host, text in ((first, for_first), (second, for_second)):
            (host.folder / "etc" / "wg0.conf").write_text(text)
            run(host, START + NOTHING_ELSE)

        where = {"MASTER_ADDR": "10.77.0.1", "MASTER_PORT": "29500", "WORLD_SIZE": "2"}
        ranks = [
            host.start("-c", AVERAGE, RANK=str(rank), LASGD_SECRET="only for this test", **where)
            for rank, host in enumerate(both.hosts)
        ]
        assert [rank.wait(90) for rank in ranks] == [0, 0], first.said + second.said
        assert "rank 0 at 10.77.0.1 (wg0)" in first.said
        _, received, sent = run(first, "wg show wg0 transfer").split()
        assert min(int(received), int(sent)) > 400_000  # the vector's bytes
