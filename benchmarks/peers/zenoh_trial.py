"""Tries Zenoh as the transport between sites: NAT, a frozen receiver, a deep buffer, a router
restart and throughput.

    pip install eclipse-zenoh==1.10.2        # into an environment of its own
    python benchmarks/peers/zenoh_trial.py   # as root; needs ip, tc, nft and openssl; takes four minutes

Everything runs in sealed network namespaces, with mutual TLS from one secret. Hosts a and b accept
connections, and hosts x, y and z are behind a NAT each. A missed bar is a job that Zenoh leaves to
the application.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

ROUTER, HOSTS = "tls/10.78.0.100:7447", "abxyz"
PATIENT = {
    "lease": 120_000,
    "queue": {"congestion_control": {"block": {"wait_before_close": 120_000_000}}},
}
CHUNK = 2**16


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True, timeout=60)


def build_network():
    shell(
        "mkdir -p /run/netns; mount -t tmpfs none /run/netns; ip link set lo up; ip link add net "
        "type bridge"
    )
    shell("ip addr add 10.78.0.100/24 dev net; ip link set net up")
    for number, host in enumerate(HOSTS, 1):
        outer = host if host in "ab" else f"nat{host}"
        shell(f"""ip netns add {outer}; ip link add v{host} type veth peer name wan netns {outer}
            ip link set v{host} master net up; ip -n {outer} addr add 10.78.0.{number}/24 dev wan
            ip -n {outer} link set wan up; ip -n {outer} link set lo up""")
        if outer != host:
            shell(f"""ip netns add {host}; ip -n {outer} link add lan type veth peer name wan netns {host}
                ip -n {outer} addr add 192.168.{number}.1/24 dev lan; ip -n {outer} link set lan up
                ip -n {host} addr add 192.168.{number}.2/24 dev wan; ip -n {host} link set wan up
                ip -n {host} route add default via 192.168.{number}.1
                ip netns exec {outer} sh -c 'echo 1 > /proc/sys/net/ipv4/ip_forward'
                ip netns exec {outer} nft 'add table nat; add chain nat out {{ type nat hook postrouting priority 0; }}'
                ip netns exec {outer} nft add rule nat out oifname wan masquerade""")


def write_certificates(secret):
    """Derives two Ed25519 keys from the secret.

    Python's standard library cannot issue the certificates for them.
    """
    for name in ("ca", "node"):
        key = (
            bytes.fromhex("302e020100300506032b657004220420")
            + hashlib.sha256(secret + name.encode()).digest()
        )
        label = "PRIVATE KEY-----\n"
        Path(f"{name}.key").write_text(
            f"-----BEGIN {label}{base64.b64encode(key).decode()}\n-----END {label}"
        )
    shell("""openssl req -x509 -key ca.key -subj /CN=ca -out ca.pem
        openssl req -x509 -key node.key -subj /CN=node -CA ca.pem -CAkey ca.key -out node.pem \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:node""")


class Node:
    """One Zenoh session. The parent process calls its methods through standard input and output."""

    def __init__(self, name, mode, tx, socket_bytes):
        import zenoh

        tls = {
            "root_ca_certificate": "ca.pem",
            "enable_mtls": True,
            "verify_name_on_connect": False,
        }
        for side in ("listen", "connect"):
            tls |= {f"{side}_certificate": "node.pem", f"{side}_private_key": "node.key"}
        everyone = ["router", "peer"]
        config = {
            "mode": mode,
            "listen": {
                "endpoints": [ROUTER]
                if name == "router"
                else []
                if mode == "client"
                else ["tls/0.0.0.0:0"]
            },
            "connect": {
                "endpoints": [] if name == "router" else [ROUTER],
                "timeout_ms": -1,
                "exit_on_failure": False,
            },
            "scouting": {
                "multicast": {"enabled": False},
                "gossip": {"autoconnect": {"router": [], "peer": everyone}},
            },
            "transport": {"shared_memory": {"enabled": False}, "link": {"tls": tls, "tx": tx}},
        }
        tls["so_sndbuf"] = socket_bytes
        if name == "router":
            config["id"] = "a1"
        elif mode == "router":
            # without the weight, any host that accepts connections may become the relay
            config["routing"] = {
                "router": {"linkstate": {"transport_weights": [{"dst_zid": "a1", "weight": 60}]}}
            }
            config["scouting"]["gossip"]["autoconnect"]["router"] = ["router"]
        self.zenoh = zenoh
        self.name = name
        self.session = zenoh.open(zenoh.Config.from_json5(json.dumps(config)))
        self.arrived, self.sent, self.pong = Counter(), Counter(), threading.Event()
        self.session.declare_subscriber(
            f"{name}/data", lambda sample: self.arrived.update(bytes=len(sample.payload.to_bytes()))
        )
        self.session.declare_subscriber(
            f"{name}/ping", lambda sample: self.control(sample.payload.to_string(), "pong")
        )
        self.session.declare_subscriber(f"{name}/pong", lambda _: self.pong.set())

    def put(self, key, data, priority):
        self.session.put(
            key, data, congestion_control=self.zenoh.CongestionControl.BLOCK, priority=priority
        )

    def control(self, to, topic):
        self.put(f"{to}/{topic}", self.name, self.zenoh.Priority.REAL_TIME)

    def ping(self, to, timeout_s):
        """Returns the round-trip time at the highest priority, or `timeout_s`."""
        self.pong.clear()
        begin_s = time.monotonic()
        threading.Thread(target=self.control, args=(to, "ping"), daemon=True).start()
        return time.monotonic() - begin_s if self.pong.wait(timeout_s) else timeout_s

    def stream(self, to, count, size, pause_s=0.0):
        def send():
            data = os.urandom(size)
            for _ in range(count):
                self.put(f"{to}/data", data, self.zenoh.Priority.DATA_LOW)
                self.sent[to] += size
                time.sleep(pause_s)

        threading.Thread(target=send, daemon=True).start()

    def spin(self):
        threading.Thread(target=lambda: any(False for _ in iter(int, 1)), daemon=True).start()

    def counts(self):
        return {"arrived": self.arrived["bytes"], **self.sent}


class Cluster(contextlib.ExitStack):
    """The router and the hosts, each in a process of its own."""

    def __init__(self, modes, tx=None, socket_bytes=None):
        super().__init__()
        self.options, self.processes = [tx or {}, socket_bytes], {}
        for name, mode in zip(["router", *HOSTS], ["router", *modes], strict=True):
            self.start(name, mode)
        time.sleep(6)  # gossip, and the attempts to connect directly

    def start(self, name, mode):
        prefix = [] if name == "router" else ["ip", "netns", "exec", name]
        command = [
            *prefix,
            sys.executable,
            __file__,
            "node",
            json.dumps([name, mode, *self.options]),
        ]
        self.processes[name] = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.callback(self.processes[name].wait)
        self.callback(self.processes[name].kill)
        self.call(name, "counts")

    def call(self, name, *call):
        print(json.dumps(call), file=self.processes[name].stdin, flush=True)
        return json.loads(self.processes[name].stdout.readline())

    def router_mb(self, field):
        status = Path(f"/proc/{self.processes['router'].pid}/status").read_text()
        return int(status.split(f"{field}:")[1].split()[0]) / 1000

    def route(self, source, target):
        """Returns how data travels, judging by the bytes that the router's interface has received
        and sent.
        """

        def router_bytes():
            return list(
                map(int, Path("/proc/self/net/dev").read_text().split(" net:")[1].split()[:9:8])
            )

        before, arrived = router_bytes(), self.call(target, "counts")["arrived"]
        self.call(source, "stream", target, 16, CHUNK)
        time.sleep(0.7)
        if self.call(target, "counts")["arrived"] == arrived:
            return "none"
        has_received, has_sent = (
            now - then > 8 * CHUNK for now, then in zip(router_bytes(), before, strict=True)
        )
        return (
            "relay"
            if has_sent
            else "direct with a copy to the router"
            if has_received
            else "direct"
        )


def freeze(modes, tx, seconds):
    """Streams from x to y, which is frozen, and to b and z.

    Returns lost MB, their pauses, and the router's growth.
    """
    with Cluster(modes, tx) as cluster:
        before_mb = cluster.router_mb("VmRSS")
        cluster.processes["y"].send_signal(signal.SIGSTOP)
        cluster.call("x", "stream", "y", 10 * seconds, 4 * CHUNK, 0.05)
        end_s, arrivals = time.monotonic() + seconds, {"b": Counter(), "z": Counter()}
        for host in arrivals:
            cluster.call("x", "stream", host, 10**6, 100, 0.05)
        while (now_s := time.monotonic()) < end_s:
            time.sleep(0.1)
            for host, durations in arrivals.items():
                durations[cluster.call(host, "counts")["arrived"]] += time.monotonic() - now_s
        cluster.processes["y"].send_signal(signal.SIGCONT)
        time.sleep(3)
        sent = cluster.call("x", "counts")["y"]
        time.sleep(1)
        lost_mb = max(0, sent - cluster.call("y", "counts")["arrived"]) / 1e6
        return (
            lost_mb,
            [max(each.values()) for each in arrivals.values()],
            cluster.router_mb("VmHWM") - before_mb,
        )


def measure(report, freeze_s):
    from shared.reporting import Bar

    setups = {
        "peers": ["peer"] * 5,
        "NAT as clients": ["peer"] * 2 + ["client"] * 3,
        "routers": ["router"] * 5,
    }
    for label, modes in setups.items():
        with Cluster(modes) as cluster:
            routes = [cluster.route(*pair) for pair in ("ab", "xa", "xy")]
        report.figures[label] = routes
        report.notes.append(
            f"With {label}, the routes a to b, x to a and x to y are: {', '.join(routes)}."
        )
        report.add(
            Bar(
                f"{label}: direct where possible, and relayed otherwise",
                routes == ["direct", "direct", "relay"],
            )
        )
    modes = setups["routers"]
    for label, tx, seconds in (
        ("default timeouts", {}, min(15, freeze_s)),
        ("long timeouts", PATIENT, freeze_s),
    ):
        lost_mb, pauses_s, grown_mb = freeze(modes, tx, seconds)
        what = f"receiver frozen for {seconds} s, {label}"
        report.add(Bar(f"{what}: lost without an error", lost_mb, at_most=0, unit=" MB"))
        for kind, pause_s in zip(("direct", "relayed"), pauses_s, strict=True):
            report.add(Bar(f"{what}: pause of a {kind} receiver", pause_s, at_most=1, unit=" s"))
        report.add(Bar(f"{what}: growth of the router", grown_mb, at_most=50, unit=" MB"))
    for label, socket_bytes in (("default", None), ("16 kB", 2**14)):
        with Cluster(modes, PATIENT, socket_bytes) as cluster:
            shell("tc -n a qdisc add dev wan root tbf rate 1mbit burst 16kb latency 2s")
            cluster.call("a", "stream", "b", 1000, CHUNK)
            time.sleep(4)
            delay_s = statistics.median(cluster.call("a", "ping", "b", 8) for _ in range(3))
            shell("tc -n a qdisc del dev wan root")
        what = (
            f"urgent message at 1 Mbit/s behind a 2 s buffer, {label} socket buffer (8 s is the "
            "timeout)"
        )
        report.add(Bar(what, delay_s, at_most=1, unit=" s"))
    with Cluster(modes) as cluster:
        cluster.call("x", "stream", "y", 100, CHUNK, 0.03)
        time.sleep(0.5)
        cluster.processes["router"].kill()
        time.sleep(1)
        cluster.start("router", "router")
        begin_s = time.monotonic()
        while cluster.call("x", "ping", "y", 0.2) == 0.2 and time.monotonic() < begin_s + 30:
            pass
        report.add(
            Bar(
                "router restart: reconnected after",
                time.monotonic() - begin_s,
                at_most=10,
                unit=" s",
            )
        )
        time.sleep(3)
        lost_mb = (cluster.call("x", "counts")["y"] - cluster.call("y", "counts")["arrived"]) / 1e6
        report.add(Bar("router restart: lost without an error", lost_mb, at_most=0, unit=" MB"))
        cluster.call("b", "spin")
        cluster.call("a", "stream", "b", 1000, 4 * 10**6)
        time.sleep(3)
        rate = cluster.call("b", "counts")["arrived"] / 3e6
        report.add(
            Bar(
                "messages of 4 MB, with a busy Python thread in the receiver",
                rate,
                at_least=250,
                unit=" MB/s",
            )
        )


def main():
    if sys.argv[1:2] == ["node"]:
        node = Node(*json.loads(sys.argv[2]))
        for method, *arguments in map(json.loads, sys.stdin):
            print(json.dumps(getattr(node, method)(*arguments)), flush=True)
        os._exit(0)
    from importlib.metadata import version

    from shared.reporting import Report, make_parser, result_path, run_card

    arguments = make_parser("zenoh_trial", __doc__).parse_args()
    if os.getpid() != 1:  # the namespaces and all processes in them end with this one
        os.execvp(
            "unshare",
            ["unshare", "-nmpf", "--mount-proc", "--kill-child", sys.executable, *sys.argv],
        )
    report = Report(
        "zenoh_trial", run_card({"zenoh": version("eclipse-zenoh"), "quick": arguments.quick}, [])
    )
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        build_network()
        write_certificates(os.urandom(32))
        measure(report, 8 if arguments.quick else 60)
    report.notes.append(
        f"The load average of the machine was {os.getloadavg()[1]:.0f}. Throughput suffers above 2."
    )
    return report.finish(result_path("zenoh_trial", arguments))


if __name__ == "__main__":
    sys.exit(main())
