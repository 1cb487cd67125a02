"""Plays the agents of a DDP program against the real registry, in virtual time."""

import msgspec

from lasgd.launcher.ddp.attempts import AttemptRegistry
from lasgd.launcher.ddp.history import History, Start
from lasgd.launcher.ddp.offers import (
    AttemptReport,
    AttemptStatus,
    Offer,
    Outcome,
    Positions,
    RunSettings,
)
from lasgd.network.messaging.protocol import PROTOCOL_VERSION

FAILURE = Outcome(3, "rank 1 has failed", restarts=True)
NOTICE = Outcome(143, "a machine has left", restarts=True, cause="notice")


class Run:
    """Agents are numbers, and those that end in 0 belong to the first machine."""

    def __init__(self, machines=2, restarts=0, extra=0, timeout_s=60, totals=(), ranks=None):
        """`ranks` has those of each machine. Without it, the program copes with any number."""
        self.now_s = 0.0
        self.history = History()
        self.ranks = ranks or range(1, 11)
        settings = RunSettings(machines, restarts, timeout_s, extra_machines=extra, totals=totals)
        settings = settings._replace(allows_any_world_size=ranks is None)
        self.preferred = ""
        """The address of another registry to which this one should move."""
        self.tried = set()
        """The machines that have taken part in a start with a checkpoint."""
        self.service = AttemptRegistry(settings, lambda: self.now_s, lambda _: self.preferred)

    def request(self, agent, version=PROTOCOL_VERSION, **fields) -> AttemptStatus:
        report = AttemptReport(f"{agent:016}", **{"host": f"host{agent % 10}"} | fields)
        replies = []
        arguments = [b"%d" % version, msgspec.json.encode(report)]
        self.service.handle_request("attempt", arguments, replies.extend)
        return msgspec.json.decode(replies[0], type=AttemptStatus)

    def offer(self, agent, ticket="", command=(), **fields):
        index = agent % 10
        ticket = self.service.tickets[0] if index == 0 else ticket
        offer = Offer(ticket, self.ranks[index], f"host{index}:1", dict(command), False, str(index))
        offer = offer._replace(totals=fields.pop("totals", self.service.settings.totals))
        offer = offer._replace(history=self.history, has_saved=index in self.tried)
        offer = offer._replace(checkpoint_steps=fields.pop("checkpoint_steps", 0))
        offer = offer._replace(successor_address=f"host{index}:2" if index else "")
        return self.request(agent, offer=offer, **fields)

    def inquire(self, agent, command=()):
        inquiry = Offer("", 1, "host:1", dict(command), False)
        return self.request(agent, inquiry=inquiry).accepts

    def join(self, agent, ticket="", **fields):
        return self.offer(agent, ticket, **fields).assignment

    def remember(self, outcome, has_saved=True, machines=2):
        """Adds a start to the history that the agents bring."""
        start = Start(
            machines,
            2,
            9,
            1.0,
            1.0,
            0.5,
            has_saved,
            outcome.cause,
            outcome.exit_code,
            outcome.message,
            outcome.culprit,
        )
        self.history = self.history.add(start)

    def train(self, *agents, position, saved=0):
        """Returns the outcome after all agents have reported a position."""
        positions = Positions(position, position, saved)
        return [self.report(agent, positions=positions) for agent in 2 * agents][-1]

    def start(self, *agents):
        return [self.join(agent) for agent in 2 * agents][-1]

    def report(self, agent, own=None, **fields):
        if own is not None:
            fields["state"] = "failed" if own.exit_code else "finished"
            fields |= {"exit_code": own.exit_code, "reason": own.message, "restarts": own.restarts}
            fields["cause"] = own.cause
        return self.request(agent, **fields).outcome

    def disconnect(self, agent):
        self.service.handle_request("disconnected", [b"%016d" % agent], len)
