"""The membership state machine: timeouts, evidence from other nodes, self-doubt, and its transition table.

The edge cases are those named in memberlist's own tests: dogpile, refute, replay of an old message, awareness that
degrades and improves, missed answers of relays, a name that comes back.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshinfer.base.ids import NodeId
from meshinfer.mesh.membership import MAX_ACCUSERS, TRANSITIONS, FailureTimeouts, Membership
from meshinfer.mesh.membership_events import (
    Accused,
    AskOthers,
    Blamed,
    CardHeard,
    Connected,
    Disconnected,
    Effect,
    Event,
    Late,
    LinkDoubted,
    MemberState,
    OthersDoNot,
    OthersReach,
    Overloaded,
    PingAnswered,
    PingSent,
    Probe,
    Redial,
    RedialFailed,
    StateChanged,
    SuspectedOurselves,
    TimePassed,
)
from meshinfer.mesh.patience import MOST_SECONDS
from meshinfer.mesh.view import Bounds

A, B, C, D = NodeId("a"), NodeId("b"), NodeId("c"), NodeId("d")
TIMING = FailureTimeouts()


def connected(*others: NodeId) -> Membership:
    """A state machine with `A` and `others` as neighbours."""
    machine = Membership()
    for node in (A, *others):
        machine.handle(Connected(node), 0.0)
        machine.handle(CardHeard(node, 1, leaving=False), 0.0)
    return machine


def run_until(machine: Membership, now: float) -> list[Effect]:
    """Wake the machine whenever it asks for it, up to `now`."""
    effects: list[Effect] = []
    while (wakeup := machine.next_wakeup()) is not None and wakeup <= now:
        effects += machine.handle(TimePassed(), wakeup)
    return effects


def silence(machine: Membership, since: float, until: float, answering: tuple[NodeId, ...] = ()) -> list[Effect]:
    """Ping `A` every half second from `since` on without an answer, while the nodes in `answering` do answer."""
    effects: list[Effect] = []
    sent = since
    while sent <= until:
        effects += run_until(machine, sent)
        effects += machine.handle(PingSent(A), sent)
        for node in answering:
            effects += machine.handle(PingSent(node), sent)
            effects += machine.handle(PingAnswered(node), sent)
        sent += 0.5
    return effects + run_until(machine, until)


def seconds_until_dead(machine: Membership, since: float, answering: tuple[NodeId, ...] = ()) -> float:
    """Seconds of silence until `A` is dead."""
    for tenths in range(1, 200):
        silence_until = since + tenths / 10
        if (tenths - 1) % 5 == 0:
            machine.handle(PingSent(A), silence_until - 0.1)
            for node in answering:
                machine.handle(PingSent(node), silence_until - 0.1)
                machine.handle(PingAnswered(node), silence_until - 0.1)
        run_until(machine, silence_until)
        if machine.state(A) == "dead":
            return tenths / 10
    raise AssertionError("it never died")


def seconds_until_dead_after_answer(
    answer_seconds: float, later_quick_answers: int = 0, *, stopped_seconds: float = 0.0
) -> float:
    """Seconds of silence until `A` is dead, after one answer that took `answer_seconds`, of which this node was stopped
    for the last `stopped_seconds`.
    """
    machine = Membership(TIMING)
    machine.handle(Connected(A), 0.0)
    now = 0.0
    for number, seconds in enumerate((answer_seconds, *(0.002 for _ in range(later_quick_answers)))):
        machine.handle(PingSent(A), now)
        now += seconds
        if number == 0 and stopped_seconds:
            machine.handle(Late(stopped_seconds), now)
        machine.handle(PingAnswered(A, seconds), now)
    start = now + 60.0  # long enough for all self-doubt to fade
    for number in range(40):
        machine.handle(PingSent(A), start + 0.5 * number)
        while (due := machine.next_wakeup()) is not None and due <= start + 0.5 * (number + 1):
            machine.handle(TimePassed(), due)
            if machine.state(A) == "dead":
                return due - start
    return math.inf


# --- silence --------------------------------------------------------------------------------------


def test_connecting_makes_a_node_alive() -> None:
    machine = Membership()
    assert machine.handle(Connected(A), 1.0) == [StateChanged(A, None, "alive", "connected")]
    assert machine.alive_or_suspect() == {A}


def test_a_single_lost_ping_changes_nothing() -> None:
    machine = connected()
    machine.handle(PingSent(A), 1.0)
    assert run_until(machine, 100.0) == []
    assert machine.state(A) == "alive"


def test_a_silent_node_is_suspect_within_one_second_and_dead_within_three() -> None:
    machine = connected(B, C)
    machine.handle(PingSent(A), 0.0)
    machine.handle(PingAnswered(A), 0.01)  # the node stops right after this answer
    effects = silence(machine, 0.5, 1.0, (B, C))
    assert AskOthers(A) in effects
    assert machine.doubtful() == {A}
    assert A in machine.alive_or_suspect(), "a suspect is still a member"
    machine.handle(OthersDoNot(A, 0), 1.3)
    silence(machine, 1.5, 2.5, (B, C))
    assert machine.state(A) == "dead"
    assert list(machine.dead()) == [A]
    assert not machine.doubtful()


def _seconds_until_lost_and_back(machine: Membership, since: float) -> float:
    """Let `A` be silent from `since` until it is dead, and then answer."""
    for halves in range(100):
        silence(machine, since + halves / 2, since + halves / 2)
        if machine.state(A) == "dead":
            machine.handle(PingAnswered(A), since + halves / 2)
            return halves / 2
    raise AssertionError("it never died")


def test_false_losses_earn_a_bounded_patience_that_decays() -> None:
    machine = connected()
    assert [_seconds_until_lost_and_back(machine, 30.0 * turn) for turn in range(4)] == [1.5, 6, 20, 20]
    assert _seconds_until_lost_and_back(machine, 1000.0) == 1.5
    machine.handle(Overloaded(A), 2000.0)
    assert _seconds_until_lost_and_back(machine, 2000.0) == MOST_SECONDS


@pytest.mark.parametrize(("seconds", "patience"), [(0.75, 0), (1.25, 5)])
def test_a_suspicion_that_lasts_a_second_earns_patience_too(seconds: float, patience: float) -> None:
    machine = connected()
    silence(machine, 0.0, seconds)
    assert machine.state(A) == "suspect"
    machine.handle(PingAnswered(A), seconds)
    assert machine.patience_seconds(A, seconds) == patience


def test_a_long_absence_earns_no_patience() -> None:
    machine = connected()
    silence(machine, 0.0, 30.0)
    machine.handle(PingAnswered(A), 30.0)
    assert (machine.state(A), machine.patience_seconds(A, 30.0)) == ("alive", 0)


def test_patience_does_not_delay_noticing_a_killed_agent() -> None:
    machine = connected()
    machine.handle(Overloaded(A), 1.0)
    machine.handle(Disconnected(A), 1.0)
    run_until(machine, 1.0 + TIMING.redial_grace_seconds)
    assert machine.state(A) == "dead"


def test_a_late_answer_clears_the_suspicion() -> None:
    machine = connected()
    silence(machine, 0.5, 1.5)
    assert machine.state(A) == "suspect"
    assert machine.handle(PingAnswered(A), 1.6) == [StateChanged(A, "suspect", "alive", "answers pings")]


def test_each_confirmation_shortens_the_timeout() -> None:
    timeouts: list[float] = []
    for accusers in ((), (B,), (B, C), (B, C, D)):
        machine = connected(B, C, D)
        for accuser in accusers:
            machine.handle(Accused(accuser, ((A, 1),)), 0.0)
        timeouts.append(seconds_until_dead(machine, 1.0, (B, C, D)))
    assert timeouts == sorted(timeouts, reverse=True)
    assert timeouts[0] == pytest.approx(TIMING.dead_max_seconds, abs=0.1)
    assert timeouts[-1] == pytest.approx(TIMING.dead_min_seconds, abs=0.1)


def test_repeated_accusations_of_one_node_count_once() -> None:
    timeouts: list[float] = []
    for times in (1, 10):
        machine = connected(B, C, D)
        for _ in range(times):
            machine.handle(Accused(B, ((A, 1),)), 0.0)
        timeouts.append(seconds_until_dead(machine, 1.0, (B, C, D)))
    assert timeouts[0] == timeouts[1]


def test_without_possible_confirmers_the_timeout_is_minimal() -> None:
    assert seconds_until_dead(connected(), 1.0) == pytest.approx(TIMING.dead_min_seconds, abs=0.1)


def test_a_rumour_triggers_a_ping_but_no_suspicion() -> None:
    machine = connected(B)
    assert machine.handle(Accused(B, ((A, 1), (NodeId("unheard of"), 3))), 1.0) == [Probe(A)]
    assert machine.handle(Accused(B, ((A, 1),)), 2.0) == [], "a repeated accusation triggers no ping"
    assert run_until(machine, 100.0) == []
    assert machine.state(A) == "alive"


def test_refuted_and_withdrawn_accusations_do_not_count() -> None:
    machine = connected(B, C, D)
    machine.handle(Accused(B, ((A, 1),)), 0.0)
    machine.handle(Accused(B, ()), 0.1)
    machine.handle(Accused(C, ((A, 1),)), 0.2)
    machine.handle(CardHeard(A, 2, leaving=False), 0.3)
    machine.handle(Accused(D, ((A, 1),)), 0.4)  # an old accusation that arrives late
    assert seconds_until_dead(machine, 1.0, (B, C, D)) == pytest.approx(TIMING.dead_max_seconds, abs=0.1)


def test_accusers_are_bounded() -> None:
    machine = connected()
    probes = [machine.handle(Accused(NodeId(f"n{index}"), ((A, 1),)), 1.0) for index in range(1000)]
    assert sum(map(len, probes)) == MAX_ACCUSERS


# --- data path ------------------------------------------------------------------------------------


def test_blame_triggers_a_ping_and_is_cleared_by_the_answer() -> None:
    machine = connected(B)
    assert machine.handle(Blamed(A), 1.0) == [Probe(A)]
    assert machine.handle(Blamed(A), 1.0) == [], "many sessions may report it at once; one ping is enough"
    machine.handle(PingSent(A), 1.0)
    machine.handle(PingAnswered(A), 1.01)
    assert run_until(machine, 10.0) == []
    assert machine.handle(Blamed(A), 11.0) == [Probe(A)]


def test_blame_shortens_the_timeouts_of_a_silent_node() -> None:
    machine = connected(B, C)
    machine.handle(Blamed(A), 1.0)
    machine.handle(PingSent(A), 1.0)
    run_until(machine, 1.25)
    assert machine.state(A) == "suspect"
    blamed = connected(B, C)
    blamed.handle(Blamed(A), 1.0)
    assert seconds_until_dead(blamed, 1.0, (B, C)) < seconds_until_dead(connected(B, C), 1.0, (B, C))


def test_blame_of_an_unconnected_node_is_ignored() -> None:
    machine = connected()
    assert machine.handle(Blamed(B), 1.0) == []
    machine.handle(Disconnected(A), 1.0)
    assert machine.handle(Blamed(A), 1.0) == []


# --- evidence from other nodes --------------------------------------------------------------------


def test_a_silent_node_that_others_reach_is_distant() -> None:
    machine = connected(B)
    silence(machine, 0.5, 1.0, (B,))
    assert machine.handle(OthersReach(A, B), 1.1) == [LinkDoubted(A)]
    assert machine.handle(OthersReach(A, C), 1.2) == [], "reported once"
    assert machine.state(A) == "suspect", "it may still answer"
    assert A in machine.out_of_reach()
    silence(machine, 1.5, 3.0, (B,))
    assert machine.state(A) == "distant"
    assert A not in machine.alive_or_suspect(), "this node has no link to it"
    assert A not in machine.dead(), "other nodes' links to it count"
    machine.handle(PingAnswered(A), 9.0)
    assert machine.state(A) == "alive"


def test_redial_and_indirect_probe_decide_about_a_lost_connection() -> None:
    machine = connected(B)
    machine.handle(Disconnected(A), 5.0)
    machine.handle(RedialFailed(A), 5.01)
    assert machine.state(A) == "suspect"
    machine.handle(OthersReach(A, B), 5.02)
    assert machine.state(A) == "distant"
    machine = connected(B)
    machine.handle(Disconnected(A), 5.0)
    machine.handle(OthersDoNot(A, 0), 5.01)
    assert machine.state(A) == "suspect", "the re-dial may succeed"
    machine.handle(RedialFailed(A), 5.02)
    assert machine.state(A) == "dead", "both have failed: no need to wait"


def test_a_late_indirect_probe_does_not_revive_a_dead_node() -> None:
    machine = connected(B)
    machine.handle(Disconnected(A), 5.0)
    run_until(machine, 5.5)
    assert machine.state(A) == "dead"
    assert machine.handle(OthersReach(A, B), 5.6) == []


def test_an_indirect_probe_counts_only_for_its_own_suspicion() -> None:
    machine = connected(B)
    silence(machine, 0.5, 1.0, (B,))
    machine.handle(OthersReach(A, B), 1.1)
    machine.handle(PingAnswered(A), 1.2)
    silence(machine, 2.0, 5.0, (B,))
    assert machine.state(A) == "dead"


def test_a_refutation_makes_suspect_and_dead_nodes_distant() -> None:
    machine = connected(B)
    silence(machine, 0.5, 1.0, (B,))
    assert machine.suspects(1.0) == ((A, 1),)
    machine.handle(CardHeard(A, 2, leaving=False), 1.1)
    silence(machine, 1.5, 3.0, (B,))
    assert machine.state(A) == "distant"
    machine = connected(B)
    silence(machine, 0.5, 3.0, (B,))
    assert machine.state(A) == "dead"
    machine.handle(CardHeard(A, 1, leaving=False), 3.1)
    assert machine.state(A) == "dead", "an old card that arrives late"
    machine.handle(CardHeard(A, 2, leaving=False), 3.2)
    assert machine.state(A) == "distant"


def test_the_first_card_of_a_node_is_no_refutation() -> None:
    machine = Membership()
    machine.handle(Connected(A), 0.0)
    machine.handle(Connected(B), 0.0)
    silence(machine, 0.5, 1.0, (B,))
    machine.handle(CardHeard(A, 7, leaving=False), 1.1)  # the first card of the node, of unknown age
    silence(machine, 1.5, 3.0, (B,))
    assert machine.state(A) == "dead"


def test_dead_nodes_are_announced_as_suspects_and_lost_connections_are_not() -> None:
    machine = connected(B)
    machine.handle(Disconnected(A), 5.0)
    assert machine.suspects(5.0) == (), "all its neighbours notice a lost connection themselves"
    run_until(machine, 5.5)
    assert machine.suspects(6.0) == ((A, 1),)
    assert machine.suspects(16.0) == ()


# --- this node ------------------------------------------------------------------------------------


def test_a_stopped_process_suspects_no_node_when_it_resumes() -> None:
    machine = connected()
    machine.handle(PingSent(A), 0.5)
    # SIGSTOP for a minute while a ping is pending; afterwards the loop runs its timers before it reads its sockets.
    assert machine.handle(TimePassed(), 60.0) == []
    machine.handle(PingSent(A), 60.0)
    machine.handle(PingAnswered(A), 60.01)
    run_until(machine, 70.0)
    assert machine.state(A) == "alive"


def test_a_standstill_does_not_count_as_silence() -> None:
    machine = connected(B)
    silence(machine, 0.5, 1.5, (B,))
    assert machine.state(A) == "suspect"
    machine.handle(Late(30.0), 31.6)
    run_until(machine, 31.7)
    assert machine.state(A) == "suspect", "three unanswered pings, but only 1.5 s in which this node ran"


def test_a_standstill_extends_the_redial_grace() -> None:
    machine = connected(B)
    machine.handle(Disconnected(A), 5.0)
    machine.handle(Late(10.0), 15.1)
    assert machine.state(A) == "suspect"
    machine.handle(Connected(A), 15.2)
    assert machine.state(A) == "alive"


@pytest.mark.parametrize("doubt", [Late(0.3), SuspectedOurselves()])
def test_self_doubt_stretches_timeouts_and_fades(doubt: Event) -> None:
    machine = connected(B, C)
    for _ in range(2):
        machine.handle(doubt, 1.0)
    degraded = seconds_until_dead(machine, 1.0, (B, C))
    assert TIMING.dead_max_seconds < degraded <= TIMING.dead_max_seconds * (1 + TIMING.self_doubt_max / 2)
    healed = connected(B, C)
    healed.handle(doubt, 1.0)
    assert healed.self_doubt(30.0) == 0
    assert seconds_until_dead(healed, 30.0, (B, C)) <= TIMING.dead_max_seconds + 0.1


def test_repeated_stalls_of_this_node_give_its_neighbours_patience_for_a_while() -> None:
    machine = connected()
    for _ in range(20):
        machine.handle(Late(0.3), 1.0)
    assert machine.self_doubt(1.0) == TIMING.self_doubt_max
    assert [machine.patience_seconds(A, now) for now in (1.0, 30.0)] == [MOST_SECONDS, 0]


def test_confirmations_do_not_count_when_relays_are_silent() -> None:
    """Lifeguard's missed nack."""
    timeouts: list[float] = []
    for unanswered in (0, 2):
        machine = connected(B, C, D)
        for accuser in (B, C, D):
            machine.handle(Accused(accuser, ((A, 1),)), 0.0)
        silence(machine, 1.0, 1.5, (B, C, D))
        assert machine.state(A) == "suspect"
        machine.handle(OthersDoNot(A, unanswered), 1.6)
        silence(machine, 2.0, 2.0, (B, C, D))
        run_until(machine, 1.0 + TIMING.dead_min_seconds + 0.2)
        timeouts.append(machine.state(A) == "dead")
    assert timeouts == [True, False]


def test_confirmations_do_not_count_when_most_neighbours_are_silent() -> None:
    machine = connected(B, C)
    for accuser in (B, C):
        machine.handle(Accused(accuser, ((A, 1),)), 0.0)
    for sent in (1.0, 1.5, 2.0):
        for node in (A, B, C):
            machine.handle(PingSent(node), sent)
    run_until(machine, 2.9)
    assert {machine.state(node) for node in (A, B, C)} == {"suspect"}
    run_until(machine, 1.0 + TIMING.dead_max_seconds)
    assert {machine.state(node) for node in (A, B, C)} == {"dead"}, "not later than the maximum"


# --- connections ----------------------------------------------------------------------------------


def test_a_lost_connection_is_redialled() -> None:
    machine = connected()
    assert machine.handle(Disconnected(A), 5.0) == [
        StateChanged(A, "alive", "suspect", "connection lost"),
        AskOthers(A),
        Redial(A),
    ]
    assert machine.handle(Connected(A), 5.3) == [StateChanged(A, "suspect", "alive", "connected")]
    assert run_until(machine, 100.0) == []


def test_a_connection_that_stays_lost_means_death() -> None:
    machine = connected()
    machine.handle(Disconnected(A), 5.0)
    run_until(machine, 5.5)
    assert machine.state(A) == "dead"


def test_a_failed_dial_is_ignored_while_connected() -> None:
    machine = connected()
    assert machine.handle(RedialFailed(A), 5.0) == []


def test_a_dead_node_returns_by_answering_or_connecting() -> None:
    machine = connected()
    silence(machine, 0.5, 3.0)
    assert machine.state(A) == "dead"
    machine.handle(PingAnswered(A), 9.0)  # resumed after SIGSTOP: the socket was open all the time
    assert machine.state(A) == "alive"
    machine.handle(Disconnected(A), 10.0)
    run_until(machine, 11.0)
    machine.handle(Connected(A), 20.0)
    assert machine.state(A) == "alive"


def test_a_node_that_left_returns_only_with_a_higher_incarnation() -> None:
    machine = connected()
    machine.handle(CardHeard(A, 1, leaving=True), 1.0)
    assert machine.state(A) == "left"
    machine.handle(PingAnswered(A), 1.1)
    machine.handle(CardHeard(A, 1, leaving=False), 1.2)  # an older card that arrives late
    machine.handle(Disconnected(A), 1.3)
    machine.handle(Connected(A), 1.4)
    assert machine.state(A) == "left"
    machine.handle(CardHeard(A, 2, leaving=False), 1.5)
    assert machine.state(A) == "alive"


def test_a_node_that_left_returns_only_once_it_connects() -> None:
    machine = connected()
    machine.handle(CardHeard(A, 1, leaving=True), 1.0)
    machine.handle(Disconnected(A), 1.1)
    machine.handle(CardHeard(A, 2, leaving=False), 5.0)
    assert machine.state(A) == "left", "a card alone is no connection"
    machine.handle(Connected(A), 5.1)
    assert machine.state(A) == "alive"


def test_dead_nodes_are_eventually_forgotten() -> None:
    machine = connected()
    machine.handle(Disconnected(A), 5.0)
    run_until(machine, 5.0 + TIMING.forget_after_seconds + 1)
    assert machine.members() == ()
    assert machine.next_wakeup() is None


def test_the_member_list_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshinfer.mesh.membership.MAX_MEMBERS", 100)
    machine = Membership()
    for index in range(150):
        node = NodeId(f"n{index}")
        machine.handle(Connected(node), index * 0.01)
        machine.handle(Disconnected(node), index * 0.01)
        machine.handle(OthersDoNot(node, 0), index * 0.01)
        machine.handle(RedialFailed(node), index * 0.01)
    assert len(machine.members()) <= 100


# --- all transitions ------------------------------------------------------------------------------


def test_every_state_can_be_reached_and_left() -> None:
    states: set[MemberState] = {"alive", "suspect", "distant", "dead", "left"}
    assert set(TRANSITIONS.values()) == states
    assert {before for before, _ in TRANSITIONS} == {None, *states}


EVENTS: list[Callable[[NodeId], Event]] = [
    Connected,
    Disconnected,
    RedialFailed,
    PingSent,
    PingAnswered,
    Blamed,
    lambda node: OthersReach(node, C),
    lambda node: OthersDoNot(node, 0),
    lambda node: OthersDoNot(node, 2),
    lambda node: CardHeard(node, 1, leaving=False),
    lambda node: CardHeard(node, 1, leaving=True),
    lambda node: CardHeard(node, 2, leaving=False),
    lambda node: Accused(C, ((node, 1),)),
    lambda node: Accused(node, ((A, 1), (B, 2))),
    lambda node: Accused(node, ()),
    lambda node: SuspectedOurselves(),
    lambda node: Late(0.7),
    lambda node: TimePassed(),
]
EVENT_SEQUENCES = st.lists(st.tuples(st.sampled_from(EVENTS), st.sampled_from([A, B]), st.floats(0, 3)), max_size=80)


@given(EVENT_SEQUENCES)
def test_any_sequence_of_events_keeps_the_invariants(
    sequence: list[tuple[Callable[[NodeId], Event], NodeId, float]],
) -> None:
    machine = Membership()
    now = 0.0
    states: dict[NodeId, MemberState | None] = {}
    connections: set[NodeId] = set()
    for event_of, node, later in sequence:
        now += later
        event = event_of(node)
        connections = connections | {node} if isinstance(event, Connected) else connections
        connections = connections - {node} if isinstance(event, Disconnected) else connections
        for effect in machine.handle(event, now):
            if isinstance(effect, StateChanged):
                assert effect.before == states.get(effect.node)
                assert (effect.before, effect.after) in {(before, after) for (before, _), after in TRANSITIONS.items()}
                states[effect.node] = effect.after
            elif isinstance(effect, Probe):
                assert effect.node in connections
            else:
                assert states[effect.node] in ("suspect", "distant", "dead"), "a later effect may have changed it again"
        wakeup = machine.next_wakeup()
        assert wakeup is None or wakeup > now, "no expired timer is left"
        for member in machine.members():
            assert member.state == states[member.node]
            assert member.state != "alive" or member.connected
            assert member.connected == (member.node in connections)
            assert member.since <= now
        assert not machine.alive_or_suspect() & machine.dead().keys()
        assert machine.doubtful() <= machine.alive_or_suspect()
        assert 0 <= machine.self_doubt(now) <= TIMING.self_doubt_max


@given(EVENT_SEQUENCES, st.floats(0, 1e9))
def test_only_clock_differences_matter(
    sequence: list[tuple[Callable[[NodeId], Event], NodeId, float]], whole: float
) -> None:
    """A clock with another origin leads to the same states."""
    epoch = float(int(whole))  # a whole number, so that sums stay exact enough to compare
    here, there = Membership(), Membership()
    now = 0.0
    for event_of, node, later in sequence:
        now += round(later * 8) / 8
        mine, theirs = here.handle(event_of(node), now), there.handle(event_of(node), epoch + now)
        assert [type(effect) for effect in mine] == [type(effect) for effect in theirs]
    assert [(m.node, m.state) for m in here.members()] == [(m.node, m.state) for m in there.members()]


def test_a_slow_node_may_be_silent_for_longer() -> None:
    """Its cores may be busy. A node that answers in milliseconds keeps the normal timeout."""

    quick, slow = seconds_until_dead_after_answer(0.002, 0), seconds_until_dead_after_answer(0.8, 0)
    assert slow == pytest.approx(4 * 0.8)
    assert slow > quick
    assert seconds_until_dead_after_answer(0.8, 12) == pytest.approx(quick), "it has recovered"
    assert seconds_until_dead_after_answer(30.0, 0) == TIMING.slow_max_seconds, "the allowance is capped"
    assert seconds_until_dead_after_answer(30.0, 5) < TIMING.dead_max_seconds, (
        "after five quick answers the normal timeout applies"
    )


def test_a_standstill_does_not_make_answers_look_slow() -> None:
    # SIGSTOP for 1.2 s while a ping is pending: the answer waited in the socket.
    assert seconds_until_dead_after_answer(1.22, stopped_seconds=1.2) == pytest.approx(
        seconds_until_dead_after_answer(0.02)
    )
    # The standstill began a minute before the ping, according to the clock.
    assert seconds_until_dead_after_answer(1.0, stopped_seconds=60.0) == pytest.approx(
        seconds_until_dead_after_answer(0.002)
    )
    # A neighbour that is slow in addition to our standstill counts as slow.
    assert seconds_until_dead_after_answer(1.4, stopped_seconds=0.6) == pytest.approx(4 * 0.8)


def test_a_view_doubts_dead_nodes_until_the_slowest_observer_has_noticed() -> None:
    slow = seconds_until_dead_after_answer(2.0)
    doubting = connected(B, C)
    for _ in range(20):
        doubting.handle(SuspectedOurselves(), 1.0)
    before_the_first_ping, gossip = 0.5, 0.5
    last = before_the_first_ping + max(slow, seconds_until_dead(doubting, 1.0, (B, C))) + gossip
    assert last <= Bounds().doubt_seconds


def test_small_delays_of_the_event_loop_add_up_to_self_doubt() -> None:
    machine = Membership(TIMING)
    now = 0.0
    for _ in range(20):
        machine.handle(Late(0.12), now := now + 0.3)
    assert machine.self_doubt(now) > 2
