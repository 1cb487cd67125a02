"""What a restarted lighthouse answers before it has formed a generation itself."""

import json

from lasgd.elastic.lighthouse.membership_service import MembershipService
from lasgd.network.messaging.protocol import encode


def test_a_rank_that_was_connecting_during_the_restart_gets_a_new_generation_and_no_empty_one():
    now_s, replies, name = 0.0, [], "aa" * 8
    service = MembershipService(now_s=lambda: now_s)
    status = {
        "name": name,
        "rank": 1,
        "has_model": True,
        "contact": [name, "10.0.0.1:5000", "a"],
        "timeout_s": 30.0,
    }
    status |= {"generation": "connected", "assigned": "connecting", "failed": "connecting"}
    service.handle_request("next_generation", [encode(status)], replies.extend)
    now_s = 10.0
    service.tick(now_s)
    assert [json.loads(reply)["members"] for reply in replies] == [[1]]
