#!/bin/sh
# Runs a DDP program on this Linux machine as if it were two, with one rank each and a slow link between them.
#
#     examples/launch/slow_link.sh MBIT COMMAND [ARGUMENTS]
#
# The program runs in a network namespace of its own, so it cannot download anything. This needs iproute2, and needs no
# root where users may create namespaces. Of the second machine, only the standard error stream is shown.
set -eu

if [ $# -lt 2 ] || ! expr "$1" : '[1-9][0-9]*$' >/dev/null; then
    echo "usage: $0 MBIT COMMAND [ARGUMENTS], where MBIT is the link's rate in Mbit/s, as a whole number" >&2
    exit 2
fi

if [ -z "${LASGD_SLOW_LINK_NAMESPACE:-}" ]; then
    LASGD_SLOW_LINK_NAMESPACE=1 exec unshare --map-root-user --net sh "$0" "$@"
fi

# Both directions share the loopback interface, so it gets twice the rate.
PATH="$PATH:/usr/sbin:/sbin"
ip link set lo up mtu 1500
tc qdisc add dev lo root tbf rate "$((2 * $1))mbit" burst "$((32 + $1 / 4))kb" latency 200ms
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
    exec lasgd run --ranks 1 --join "$invitation" -- "$@" >/dev/null
) &
lasgd run --ranks 1 --machines 2 --bind 127.0.0.1 --invitation-file "$invitation" -- "$@"
wait "$!"
