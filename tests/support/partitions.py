"""Partitions of an emulated network."""

from lasgd.lab.emulation.network_namespaces import ShapedNetwork, _ip


def disconnect(network: ShapedNetwork, rank: int) -> None:
    """Silently drops all packets from and to `rank`. TCP retransmits them after `reconnect`."""
    _ip(f"-n {network.namespace('hub')} link set r{rank} nomaster")


def reconnect(network: ShapedNetwork, rank: int) -> None:
    _ip(f"-n {network.namespace('hub')} link set r{rank} master bridge0")
