"""Decides which ranks take part in an elastic run, and what happens when one is lost.

A *generation* is a fixed set of members with its own transport. A server called the *lighthouse*
forms a new generation whenever a rank joins or is lost.

Read the modules in this order:

    client                the rank's side of an elastic run
    membership_service    the lighthouse's side of an elastic run
    process_table         records the heartbeats, and decides who has been silent for too long
    membership_messages   the requests and replies between the ranks and the lighthouse
    lease                 how long a rank may be silent, and how it knows that it is still a member

This is what happens when rank 2 of the members (0, 1, 2) is lost:

1. Its heartbeats stop or its connections close, and `MembershipService.tick` evicts it and marks
   the generation as failed.
2. Ranks 0 and 1 learn that from the reply to their next heartbeat, and `RankGroup.abort` makes
   their pending collective raise PeerError. The collective may also fail first, by itself.
3. Their communicator threads call `RankGroup.wait_next_generation`, which closes the old transport
   and sends a `next_generation` request. Their training threads keep taking steps.
4. When all live members have sent that request, `MembershipService._decide` replies to each with
   the same generation ID and the same members, (0, 1).
5. `LighthouseRendezvous._connect` creates a transport between them. If that fails, they return to
   step 3.
6. The members compare their run states and resume averaging. That is the job of
   elastic/membership.

A join differs only in steps 1 and 2. The new rank sends `next_generation`, the replies to the
members' heartbeats say that a change is requested, and the members finish their round before they
continue with step 3.
"""
