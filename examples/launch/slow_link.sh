#!/bin/sh
# Runs a DDP program on this Linux machine as if it were two, with one rank each and a slow link between them.
#
#     examples/launch/slow_link.sh [--round-trip MS] MBIT COMMAND [ARGUMENTS]
#
# The program runs in a network namespace of its own, so it cannot download anything. This needs iproute2, and needs no
# root where users may create namespaces. A round trip also needs lasgd in `python3`, and the kernel's netem or VDE's
# wirefilter. Of the second machine, only the standard error stream is shown.
set -eu

is_number() {
    expr "$1" : '[1-9][0-9]*$' >/dev/null
}

round_trip_ms=""
if [ "${1:-}" = --round-trip ] && is_number "${2:-}"; then
    round_trip_ms="$2"
    shift 2
fi
if [ $# -lt 2 ] || ! is_number "$1"; then
    echo "usage: $0 [--round-trip MS] MBIT COMMAND [ARGUMENTS], with whole numbers, as in --round-trip 80 10" >&2
    exit 2
fi

PATH="$PATH:/usr/sbin:/sbin"
if [ -z "${LASGD_SLOW_LINK_NAMESPACE:-}" ]; then
    export LASGD_SLOW_LINK_NAMESPACE=1
    if [ -z "$round_trip_ms" ]; then
        exec unshare --map-root-user --net sh "$0" "$@"
    fi
    # A delay needs two hosts, whose namespaces get their names in a private /run.
    exec unshare --map-root-user --net --mount sh -c 'mount -t tmpfs none /run && exec "$@"' sh \
        python3 -m lasgd.lab.emulation.two_hosts "$1" "$round_trip_ms" sh "$0" "$@"
fi

if [ -z "${LASGD_FIRST_ADDRESS:-}" ]; then
    # Both directions share the loopback interface, so it gets twice the rate.
    ip link set lo up mtu 1500
    tc qdisc add dev lo root tbf rate "$((2 * $1))mbit" burst "$((32 + $1 / 4))kb" latency 200ms
fi
shift

folder="$(mktemp -d)"
trap 'rm -rf "$folder"' EXIT
invitation="$folder/invitation"

# The second machine runs in the background, so that Ctrl-C reaches the first one, which ends the run.
(
    while [ ! -s "$invitation" ]; do
        [ -d "$folder" ] || exit 1
        sleep 0.2
    done
    exec ${LASGD_ON_SECOND:-} lasgd run --ranks 1 --join "$invitation" -- "$@" >/dev/null
) &
${LASGD_ON_FIRST:-} lasgd run --ranks 1 --machines 2 --bind "${LASGD_FIRST_ADDRESS:-127.0.0.1}" --invitation-file "$invitation" -- "$@"
wait "$!"
