"""The roster says who is in, by a clock of the test's own."""

from __future__ import annotations

import json

import pytest

from lasgd.elastic.lighthouse.membership_service import (
    HEARTBEAT_TIMEOUT_S,
    INITIAL_MEMBERS_TIMEOUT_S,
    MODEL_LOST_TIMEOUT_S,
    REJOIN_TIMEOUT_S,
    RESUME_GRACE_S,
    STARTUP_HEARTBEAT_TIMEOUT_S,
    MembershipService,
)
from lasgd.elastic.lighthouse.process_table import MAX_PAUSE_S
from lasgd.network.messaging.key_value_service import RequestRejected
from lasgd.network.messaging.protocol import PROTOCOL_VERSION

SAME = "the generation that it is in"
CONTACTS = [[f"{rank:016x}"] for rank in range(3)]


class Server:
    """A roster, its clock, and the ranks that it knows."""

    def __init__(self, initial_size: int = 2, machines: int = 1):
        self.now_s = 0.0
        self.service = MembershipService(initial_size, now_s=lambda: self.now_s, machines=machines)
        self.now_s += HEARTBEAT_TIMEOUT_S
        self.ranks: list[Rank] = []

    def rank(self, rank: int = -1) -> Rank:
        self.ranks.append(Rank(self, f"{len(self.ranks):016x}", rank))
        return self.ranks[-1]

    def pass_s(self, seconds: float) -> None:
        """Lets time pass, in which everybody who is alive tells that it is there."""
        for _ in range(round(seconds / 0.1)):
            self.now_s += 0.1
            for rank in self.ranks:
                if rank.is_alive:
                    rank.beat()
            self.service.tick(self.now_s)

    def lose(self, rank: Rank) -> None:
        rank.is_alive = False
        self.pass_s(HEARTBEAT_TIMEOUT_S + 0.2)

    def leave_generation(self, *members: Rank, **more: object) -> None:
        """These have found that their generation has failed, and ask for the next one."""
        for member in members:
            member.ask("next_generation", failed=SAME, **more)


class Rank:
    def __init__(self, server: Server, name: str, rank: int):
        self.server, self.name, self.rank, self.machine = server, name, rank, ""
        self.generation, self.members, self.is_alive, self.told = "", (), True, {}

    def ask(self, operation: str, **more: object) -> None:
        word = {
            "name": self.name,
            "rank": self.rank,
            "generation": self.generation,
            "has_model": bool(self.generation),
            "machine": self.machine,
        } | more
        if more.get("failed") == SAME:
            word["failed"] = self.generation
        self.server.service.handle_request(operation, [json.dumps(word).encode()], self._hear)

    def beat(self) -> dict[str, bool]:
        heard = []
        word = {
            "name": self.name,
            "rank": self.rank,
            "generation": self.generation,
            "has_model": bool(self.generation),
        }
        word["machine"] = self.machine
        self.server.service.handle_request("heartbeat", [json.dumps(word).encode()], heard.extend)
        return json.loads(heard[0])

    def _hear(self, answer: list[bytes]) -> None:
        self.told = json.loads(answer[0])
        self.rank = self.told.get("rank", self.rank)
        self.generation = self.told.get("generation", self.generation)
        self.members = tuple(self.told.get("members", ()))


def running(initial_size: int = 3) -> Server:
    server = Server(initial_size)
    for _ in range(initial_size):
        server.rank().ask("next_generation", is_starting=True)
    for rank in server.ranks:
        rank.beat()
    return server


def test_a_rank_that_is_busy_before_training_is_evicted_only_after_a_longer_silence():
    server = Server(initial_size=2)
    for _ in range(2):
        server.rank().ask("next_generation", is_starting=True)
    for silence_s, present in (
        (2 * HEARTBEAT_TIMEOUT_S, (0, 1)),
        (STARTUP_HEARTBEAT_TIMEOUT_S, (0,)),
    ):
        for _ in range(round(silence_s / 0.1)):
            server.now_s += 0.1
            server.ranks[0].ask("heartbeat", has_model=False)
            server.service.tick(server.now_s)
        assert server.service.present == present


def test_a_rank_that_holds_the_gil_stays_a_member_and_is_awaited_but_not_for_ever():
    server = running(2)
    first, paused = server.ranks
    paused.is_alive = False
    server.leave_generation(first)  # its round has timed out
    for seconds, present in ((30, (0, 1)), (MAX_PAUSE_S - 29, (0,))):
        for _ in range(round(2 * seconds)):
            server.pass_s(0.5)
            server.service.handle_request("paused", [paused.name.encode()], lambda _: None)
        assert server.service.present == first.members == present


def test_a_pause_of_the_server_evicts_no_rank_whose_heartbeats_are_still_queued():
    server = running(3)
    server.pass_s(0.1)
    server.now_s += 60
    server.ranks[0].beat()
    server.service.tick(server.now_s)
    assert server.service.present == (0, 1, 2)

    server.lose(server.ranks[0])
    assert server.service.present == (1, 2), "the pause does not extend later timeouts"


def test_the_first_generation_waits_for_its_founders():
    server = Server(initial_size=2)
    first, second = server.rank(), server.rank()
    first.ask("next_generation", is_starting=True)
    assert not first.generation
    second.ask("next_generation", is_starting=True)
    assert first.generation == second.generation != ""
    assert first.members == second.members == (0, 1)


def test_founders_that_never_come_are_not_waited_for_for_ever():
    server = Server(initial_size=3)
    only = server.rank()
    only.ask("next_generation", is_starting=True)
    server.pass_s(INITIAL_MEMBERS_TIMEOUT_S)
    assert only.members == (0,)


def test_the_start_waits_without_a_limit_for_all_machines_and_then_for_all_of_their_ranks():
    server = Server(initial_size=1, machines=2)

    def start(machine: str) -> Rank:
        rank = server.rank()
        rank.machine = machine
        rank.ask("next_generation", is_starting=True)
        return rank

    first = start("a/1")
    server.pass_s(2 * INITIAL_MEMBERS_TIMEOUT_S)
    first.ask("next_generation", is_starting=True)
    assert server.service.missing_machines == 1 and not first.generation
    start("b/2")
    first.ask("next_generation", is_starting=True)
    assert server.service.missing_machines == 0 and not first.generation
    assert start("b/2").members == first.members == (0, 1, 2)


def test_a_restarted_server_starts_no_second_run_while_a_distant_member_is_still_reconnecting():
    server = Server(initial_size=1)
    member = server.rank()
    member.ask("next_generation", is_starting=True)
    server.service = MembershipService(now_s=lambda: server.now_s, recovery_s=20.0)
    member.is_alive = False
    new = server.rank()
    new.ask("next_generation", is_starting=True)
    server.pass_s(10.0)
    assert not new.generation
    member.is_alive = True
    server.pass_s(HEARTBEAT_TIMEOUT_S + 0.3)
    assert new.rank == 1 and not new.generation


def test_founders_that_start_long_after_the_server_are_waited_for_as_well():
    server = Server(initial_size=2)
    server.pass_s(2 * INITIAL_MEMBERS_TIMEOUT_S)
    first, second = server.rank(), server.rank()
    first.ask("next_generation", is_starting=True)
    server.pass_s(INITIAL_MEMBERS_TIMEOUT_S / 2)
    assert not first.generation
    second.ask("next_generation", is_starting=True)
    assert first.members == second.members == (0, 1)


def test_founders_that_are_lost_before_the_run_begins_are_not_waited_for():
    server = Server(initial_size=4)
    first, second, third, fourth = (server.rank() for _ in range(4))
    for founder in (first, second, third):
        founder.ask("next_generation", is_starting=True)
    third.is_alive = False
    fourth.ask("leave")  # before it has asked for anything: it may still come, and is waited for
    server.pass_s(HEARTBEAT_TIMEOUT_S + 0.2)
    assert not first.generation
    fourth.ask("next_generation", is_starting=True)
    assert first.members == second.members == fourth.members == (0, 1, 3)


def test_a_silent_member_is_left_out_as_soon_as_the_others_ask():
    server = running()
    first, second, third = server.ranks
    server.lose(third)
    assert first.beat()["has_failed"]
    first.ask("next_generation", failed=SAME)
    second.ask("next_generation", failed=SAME)
    assert first.members == second.members == (0, 1)
    assert not first.beat()["has_failed"]


def test_a_member_that_is_lost_while_it_connects_is_missed():
    server = Server(initial_size=2)
    first, second = server.rank(), server.rank()
    first.ask("next_generation", is_starting=True)
    second.ask("next_generation", is_starting=True)
    second.generation = ""  # it has been told, but its beat does not say so before it has connected
    second.beat()
    server.lose(second)
    assert first.beat()["has_failed"]


def test_a_newcomer_waits_until_the_members_have_finished_their_round():
    server = running()
    newcomer = server.rank()
    newcomer.ask("next_generation", is_starting=True)
    assert newcomer.told == {
        "is_running": True,
        "rank": 3,
        "members": [0, 1, 2],
        "contacts": CONTACTS,
    }
    newcomer.ask("next_generation")
    assert not newcomer.generation
    assert server.ranks[0].beat() == {"is_change_requested": True, "has_failed": False}
    for member in server.ranks[:3]:
        member.ask("next_generation")
    assert {rank.generation for rank in server.ranks} == {newcomer.generation}
    assert newcomer.members == (0, 1, 2, 3)


def test_one_that_is_there_and_does_not_ask_delays_the_others_only_for_a_while():
    server = running()
    server.leave_generation(*server.ranks[:2])
    server.pass_s(REJOIN_TIMEOUT_S - 0.2)
    assert server.ranks[0].told["members"] == [0, 1, 2]
    server.pass_s(0.4)
    assert server.ranks[0].members == (0, 1)


def test_one_that_hangs_is_left_out_though_the_others_ask_again_and_again():
    server = running()
    for _ in range(round(REJOIN_TIMEOUT_S / 2) + 1):
        for member in server.ranks[:2]:
            if len(member.members) == 3:
                member.ask("next_generation", failed=SAME)
        server.pass_s(2.0)
    assert server.ranks[0].members == server.ranks[1].members == (0, 1)


def test_one_that_has_been_away_waits_until_the_others_have_finished_their_round():
    server = running()
    first, second, third = server.ranks
    server.lose(third)
    server.leave_generation(first, second)
    third.is_alive = True
    third.ask("next_generation", failed=SAME)
    server.pass_s(2 * REJOIN_TIMEOUT_S)
    assert len(third.members) == 3, "it has not been answered"
    assert first.beat() == {"is_change_requested": True, "has_failed": False}
    for member in (first, second):
        member.ask("next_generation")
    assert third.members == (0, 1, 2)


def test_an_answer_that_nobody_heard_is_given_again():
    server = running(initial_size=2)
    first, second = server.ranks
    before = second.generation
    first.ask("next_generation", assigned=before)
    second.ask("next_generation", assigned=before)
    generation, second.generation = (
        second.generation,
        before,
    )  # it had given up its question just before the answer came
    second.ask("next_generation", assigned=before)
    assert second.generation == first.generation == generation
    second.told = {}
    second.ask("next_generation", assigned=generation)
    assert not second.told, "it has heard of this one, and waits for the next"


def test_one_that_hung_and_is_lost_costs_the_others_nothing():
    server = running()
    first, second, third = server.ranks
    server.leave_generation(first, second)
    server.pass_s(REJOIN_TIMEOUT_S + 0.2)
    assert first.members == (0, 1)
    third.generation = "the one before"
    server.lose(third)
    assert first.beat() == {"is_change_requested": False, "has_failed": False}


def test_ranks_are_never_given_twice():
    server = running()
    server.ranks[2].is_alive = False
    server.pass_s(2 * HEARTBEAT_TIMEOUT_S)
    newcomer = server.rank()
    newcomer.ask("next_generation", is_starting=True)
    assert newcomer.rank == 3


def test_a_server_that_is_started_again_learns_who_is_in_before_it_decides():
    server = running()
    server.service = MembershipService(3, now_s=lambda: server.now_s)
    newcomer = server.rank()
    newcomer.ask("next_generation", is_starting=True)
    assert newcomer.told == {}
    server.pass_s(HEARTBEAT_TIMEOUT_S + 0.1)
    assert newcomer.told == {
        "is_running": True,
        "rank": 3,
        "members": [0, 1, 2],
        "contacts": CONTACTS,
    }


def test_a_restarted_server_waits_for_the_members_usual_delay_however_long_the_outage_was():
    server = running()
    server.service = MembershipService(3, now_s=lambda: server.now_s)
    failed = server.ranks[0].generation
    server.leave_generation(*server.ranks, timeout_s=30.0, usual_timeout_s=3.0)
    server.pass_s(2.8)
    assert all(rank.generation == failed for rank in server.ranks)
    server.pass_s(0.4)
    assert all(rank.generation != failed and rank.members == (0, 1, 2) for rank in server.ranks)


def test_a_server_that_is_started_again_gives_no_number_before_it_knows_the_members():
    server, given = running(), []
    server.service = MembershipService(3, now_s=lambda: server.now_s)
    server.service.handle_request("allocate_rank", [], given.extend)
    assert not given
    server.pass_s(HEARTBEAT_TIMEOUT_S + 0.1)
    assert json.loads(given[0]) == {"has_ended": False, "rank": 3, "protocol": PROTOCOL_VERSION}


def test_nobody_joins_a_run_that_has_ended_and_members_may_still_change():
    server = running()
    first, second, third = server.ranks
    first.ask("end")
    newcomer = server.rank()
    newcomer.ask("next_generation")
    assert newcomer.told == {"has_ended": True}
    newcomer.is_alive = server.lose(third)
    server.leave_generation(first, second)
    assert first.members == (0, 1)


def test_members_that_could_not_connect_after_the_end_ask_again():
    server = running()
    first, second, third = server.ranks
    first.ask("end")
    server.lose(third)
    before = first.generation
    server.leave_generation(first, second, is_ending=True)
    # the second is lost before they have connected
    told, first.generation = first.generation, before
    server.lose(second)
    first.ask("next_generation", failed=told, is_ending=True)
    assert first.members == (0,)


def test_a_member_that_was_away_at_the_end_is_let_in_only_while_somebody_knows_how_the_run_ended():
    for is_in_time in (True, False):
        server = running()
        first, second, third = server.ranks
        server.lose(third)
        for member in (first, second):
            member.ask("next_generation", failed=SAME)
            member.ask("end")
        if not is_in_time:
            first.ask("leave")
            second.ask("leave")
        third.ask("next_generation", failed=SAME)
        assert (third.told == {"has_ended": True}) == (not is_in_time)


def test_who_was_away_until_all_others_were_done_ends_without_a_model_of_its_own():
    server = running()
    first, second, third = server.ranks
    for member in server.ranks:
        member.ask("end")
    server.lose(third)
    server.leave_generation(first, second, is_ending=True)
    for member in (first, second):
        member.ask("leave", is_ending=True, is_complete=True)
    third.ask("next_generation", failed=SAME, is_ending=True)
    assert third.told == {"has_ended": True}


def test_a_generation_that_still_trains_is_ended_when_an_earlier_one_completes_the_run():
    server = running(initial_size=2)
    first, second = server.ranks
    server.lose(second)
    server.leave_generation(first)
    assert not first.beat()["has_failed"]
    second.ask("end", is_ending=True, is_complete=True)
    assert first.beat()["has_failed"]
    server.leave_generation(first)
    assert first.told == {"has_ended": True}


def test_one_that_has_not_heard_that_all_are_done_is_told_so():
    server = running(initial_size=2)
    first, second = server.ranks
    first.ask("leave", is_ending=True, is_complete=True)
    second.ask("next_generation", failed=SAME, is_ending=True)
    assert second.told == {"is_complete": True}
    second.ask("next_generation", is_ending=True, is_complete=True)
    assert second.members == (1,)


def test_a_newcomer_does_not_begin_the_run_anew_when_all_who_had_its_model_are_lost():
    server = running()
    for member in server.ranks:
        member.is_alive = False
    newcomer = server.rank()
    newcomer.ask("next_generation", is_starting=True)
    server.pass_s(MODEL_LOST_TIMEOUT_S - 1.0)
    assert "is_lost" not in newcomer.told and not newcomer.generation
    newcomer.ask("next_generation", is_starting=True)
    server.pass_s(2.0)
    assert newcomer.told == {"is_lost": True}


def test_a_joining_rank_is_rejected_at_once_if_the_launchers_have_seen_all_members_exit():
    server = running()
    for member in server.ranks:
        server.lose(member)
    joining = server.rank()
    server.service.report_exited(frozenset({0, 1}))
    joining.ask("next_generation", is_starting=True)
    assert not joining.told
    server.service.report_exited(frozenset({0, 1, 2}))
    server.pass_s(0.1)
    assert joining.told == {"is_lost": True}


def test_a_rank_that_the_others_have_continued_without_learns_it_from_its_heartbeat():
    server = running()
    first, second, third = server.ranks
    server.lose(first)
    server.leave_generation(second, third)
    assert first.beat()["is_excluded"] and "is_excluded" not in second.beat()


@pytest.mark.parametrize("is_complete", [False, True])
def test_only_the_last_rank_to_leave_an_unfinished_run_is_told_so(is_complete):
    server = running()
    for rank in server.ranks:
        rank.ask("leave", is_complete=is_complete)
        rank.beat()  # it was sent before the rank left
    assert [rank.told["was_last"] for rank in server.ranks] == [False, False, not is_complete]


def test_ranks_with_a_checkpoint_begin_the_run_anew_when_all_others_are_lost():
    server = running(initial_size=2)
    for member in server.ranks:
        member.is_alive = False
    server.pass_s(MODEL_LOST_TIMEOUT_S + 1.0)
    newcomer, first, second = server.rank(), server.rank(), server.rank()
    newcomer.ask("next_generation", is_starting=True)
    assert newcomer.told == {"is_lost": True}
    newcomer.ask("leave")
    first.ask("next_generation", is_starting=True, resumes=True)
    assert not first.generation, "the run begins with two ranks"
    second.ask("next_generation", is_starting=True, resumes=True)
    assert len(first.members) == 2 and first.members == second.members


def test_ranks_that_resume_at_about_the_same_time_compare_checkpoints_without_an_initial_size():
    server = Server(initial_size=1)
    first, second = server.rank(), server.rank()
    first.ask("next_generation", is_starting=True, resumes=True)
    server.pass_s(RESUME_GRACE_S - 1)
    second.ask("next_generation", is_starting=True, resumes=True)
    server.pass_s(RESUME_GRACE_S + 0.2)
    assert len(first.members) == 2

    for member in server.ranks:
        member.is_alive = False
    server.pass_s(MODEL_LOST_TIMEOUT_S + 1.0)
    first, second = server.rank(), server.rank()
    first.ask("next_generation", is_starting=True, resumes=True)
    server.pass_s(INITIAL_MEMBERS_TIMEOUT_S - 1)
    second.ask("next_generation", is_starting=True, resumes=True)
    assert len(first.members) == 2, "a lighthouse that has seen two ranks waits for two"


def test_newcomers_without_a_checkpoint_wait_until_those_with_one_have_begun():
    server = running(initial_size=2)
    for member in server.ranks:
        member.is_alive = False
    server.pass_s(MODEL_LOST_TIMEOUT_S + 1.0)
    first, newcomer, second = server.rank(), server.rank(), server.rank()
    first.ask("next_generation", is_starting=True, resumes=True)
    newcomer.ask("next_generation", is_starting=True)
    server.pass_s(1.0)
    assert not first.generation and not newcomer.generation
    second.ask("next_generation", is_starting=True, resumes=True)
    assert first.members == second.members and newcomer.rank not in first.members
    first.beat()
    server.pass_s(0.2)
    assert newcomer.told["is_running"]


def test_one_that_leaves_is_not_waited_for():
    server = running()
    first, second, third = server.ranks
    first.ask("next_generation")
    second.ask("next_generation")
    third.ask("leave")
    assert first.members == (0, 1)


@pytest.mark.parametrize("word", [b"", b"[]", b"{}", b'{"name": 1}', b"\xff"])
def test_words_without_sense_change_nothing(word):
    server = running()
    with pytest.raises(RequestRejected, match="malformed"):
        server.service.handle_request("next_generation", [word], lambda _: None)
    assert server.ranks[0].beat() == {"is_change_requested": False, "has_failed": False}


def test_a_rank_with_another_protocol_version_learns_the_right_one_and_does_not_join():
    server = running()
    newer = server.rank()
    newer.ask("next_generation", protocol=PROTOCOL_VERSION + 1, rank="in another format")
    assert newer.told == {"protocol": PROTOCOL_VERSION}
    assert not server.ranks[0].beat()["is_change_requested"]


@pytest.mark.parametrize(
    "fields", [{"machine": "a/b"}, {"usual_timeout_s": 1e9}, {"contact": ["x", "", ""]}]
)
def test_a_status_that_would_block_the_service_or_its_clients_is_rejected(fields):
    with pytest.raises(RequestRejected, match="malformed"):
        Server().rank().ask("next_generation", **fields)


def stay_silent(server: Server, seconds: float, each_tick=lambda: None) -> tuple[int, ...]:
    """Rank 2 sends no heartbeat for `seconds`. Returns the members afterwards."""
    server.ranks[2].is_alive = False
    for _ in range(round(seconds / 0.1)):
        each_tick()
        server.pass_s(0.1)
    return server.service.present


def test_a_distant_rank_may_be_silent_for_as_long_as_its_delays_call_for():
    server = running()
    server.ranks[2].ask("heartbeat", timeout_s=7.0)
    assert stay_silent(server, 6.8) == (0, 1, 2)
    assert stay_silent(server, 0.4) == (0, 1)


@pytest.mark.parametrize("witness", ["relay", "peer"])
def test_data_that_arrives_anywhere_is_a_sign_of_life(witness):
    server = running()

    def report() -> None:
        if witness == "relay":
            server.service.handle_request("alive", [b"%016x" % 2], lambda _: None)
        else:
            server.ranks[0].ask("heartbeat", heard=[2])

    assert stay_silent(server, 60, report) == (0, 1, 2)


def test_closed_connections_evict_at_once_even_if_a_peer_has_just_heard_the_rank():
    server = running()
    server.ranks[2].ask("heartbeat", timeout_s=30.0)
    server.service.handle_request("disconnected", [b"%016x" % 2], lambda _: None)
    assert stay_silent(server, 0.1, lambda: server.ranks[0].ask("heartbeat", heard=[2])) == (0, 1)
    assert server.ranks[0].beat()["has_failed"]
