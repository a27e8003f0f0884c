"""Retired code of the releases does what it did. `test_renamed.py` checks only that it exists."""

from __future__ import annotations

import copy
import socket
import subprocess
import sys
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, create_autospec

import pytest

from meshinfer.config import Settings
from meshinfer.models.progress import ProgressObserver
from meshinfer.models.stored_pieces import WholeModel
from meshinfer.planning.workload import Constraints
from meshinfer.topology.devices import MAIN_POOL
from meshinfer.topology.placement import DIRECT, Placement, Seat
from meshinfer.wire.records import OpenSession, Sampling
from meshinfer.wire.runner_control import LoadSeat
from meshinfer.wire.steps import CacheOperation
from tests.models.test_verification import damage, model

pytestmark = pytest.mark.ci

__all__ = ["model"]


def old(name: str) -> Any:
    module, attribute = name.split(":")
    return getattr(import_module(f"meshinfer.{module}"), attribute)


def with_engine(function: Any) -> None:
    """Run a function of this file in a process of its own, because the engine has to be imported in a certain order."""
    code = "import runpy, sys, meshinfer.engine.loader; runpy.run_path(sys.argv[1])[sys.argv[2]]()"
    subprocess.run([sys.executable, "-c", code, __file__, function.__name__], check=True)


def start(number: int, *, resumed: bool = False) -> Any:
    return SimpleNamespace(number=number, session_id=f"s{number}", resumed=resumed, emitted=int(resumed))


def test_a_keeper_keeps_caches_by_session_id_until_they_lapse() -> None:
    keeper, caches = old("engine.keeping:Keeper")(2, 100), SimpleNamespace(size_bytes=7)
    keeper.begin([start(1), start(2)])
    keeper.running(1).tokens += [5, 6, 7]
    keeper.keep({1: caches, 2: caches})
    keeper.count_down(0.0)
    assert (keeper.keeps("s1"), keeper.keeps("s3"), keeper.size_bytes) == (True, False, 14)

    keeper.begin([start(1, resumed=True)])

    assert keeper.running(1).caches is caches
    assert keeper.running(1).shared_length([5, 6, 9]) == 2
    assert (keeper.lapse(19.0), keeper.lapse(20.0), keeper.keeps("s2")) == (False, True, False)


def test_a_keeper_drops_the_longest_logs_that_are_not_promised() -> None:
    keeper = old("engine.keeping:Keeper")(3, 10)
    keeper.begin([start(1), start(2), start(3)])
    for number, size_bytes in ((1, 20), (2, 15), (3, 5)):
        keeper.running(number).log = SimpleNamespace(size_bytes=size_bytes)
    keeper.running(1).promised = True

    keeper.bound_logs(token_bytes=1)

    assert [keeper.running(number).log is not None for number in (1, 2, 3)] == [True, False, True]


def use_cache_handles() -> None:
    batcher = old("engine.batching:Batcher")(Mock(), Mock(), max_rows=2, prompts_at_once=1, chunk_tokens=8)
    handle = batcher.set_aside()
    assert isinstance(handle, old("engine.batching:CacheHandle"))
    assert handle.state == ()
    batcher.insert(7, [1, 2, 3], handle, 1)
    batcher.take_operations()

    merged = type(handle).merge([handle])
    other = copy.deepcopy(merged)
    merged.extend(other)
    merged.prepare(lengths=[1, 1], right_padding=[3, 3])
    assert merged.advance(4) == (((7, 1, 1), (7, 1, 1)), False)
    merged.finalize()
    merged.filter([1])
    assert merged.advance(1) == (((7, 2, 1),), True)
    del other

    operations = [(each.kind, each.cache) for each in batcher.take_operations()]
    kinds = ["extend", "prepare", "finalize", "filter"]
    assert operations == [("merge", 2), ("copy", 3), *((kind, 2) for kind in kinds), ("free", 3)]
    assert type(handle)(handle.log, 9, []).number == type(handle)(9).number == 9


@pytest.mark.posix("it imports mlx-lm as programs of the releases did, which fails on Windows")
def test_cache_handles_log_what_is_done_to_them() -> None:
    with_engine(use_cache_handles)


def test_being_outbid_again_warns_once_of_a_copied_key(tmp_path: Path) -> None:
    own_card = Mock()
    copies = old("mesh.key_copies:KeyCopies")(own_card, tmp_path, list, Mock())

    copies.outbid_again(["192.0.2.1:4001"])
    copies.outbid_again(["192.0.2.2:4001"])
    copies.proved("192.0.2.3:4001")

    first, second = (call.args[1] for call in own_card.warn.call_args_list)
    assert "192.0.2.1:4001" in first
    assert "192.0.2.3:4001" in second


def ports(home: Path, **given: Any) -> Any:
    names = "transport call topology doubtful out_of_reach is_waking blame watch announce drain model_cards model_path"
    functions = {name: Mock() for name in [*names.split(), "start_runner", "open_channel"]}
    return old("serving.ports:Ports")(settings=Settings(home=home), origin_certificate_der=b"", **functions | given)


def test_ports_are_made_of_functions(tmp_path: Path) -> None:
    announce, drain = Mock(), Mock()
    node = ports(tmp_path, announce=announce, drain=drain, is_waking=lambda: True)

    node.announce(seats=(), placements=(), memory_promised_bytes=5, blocked=("bob",))
    node.drain()

    announce.assert_called_once_with((), (), 5, ("bob",))
    drain.assert_called_once_with()
    assert node.is_waking() is node.mesh.is_resuming() is True


def test_a_probe_publishes_through_the_given_function(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    probe = Mock()
    monkeypatch.setattr("meshinfer.serving.machine.node_probes.SpeedProbe", probe)
    card, update_card = Mock(), Mock()
    node = ports(tmp_path, transport=Mock(node_id="ada"), topology=lambda: Mock(by_id={"ada": card}))

    old("serving.speed_probe:node_probe")(node, Mock(), Mock(), update_card)
    probe.call_args.args[0].publish_speeds(())

    update_card.assert_called_once_with(speeds=())


def test_a_deletion_without_a_time_lasts() -> None:
    book = old("serving.epochs:EpochBook")()

    assert book.delete("instance", 3) == 4
    assert (book.is_deleted("instance", 4), book.is_deleted("instance", 5)) == (True, False)


def test_a_prediction_computes_its_totals() -> None:
    stage = SimpleNamespace(compute_seconds=0.25, link_seconds=0.0, overhead_seconds=0.125)

    times = old("planning.cost:Prediction")(1.0, 2.0, 5.0, 5, 2, (stage,), (), (0.125,), ())

    assert (times.tpot_seconds, times.request_seconds, times.served_tokens_per_second) == (0.5, 3.0, 2.0)


def test_constructors_need_no_argument_that_was_added_later() -> None:
    assert old("api.generation:Prepared")(None, (1, 2), ("stop",)).stops == ("stop",)
    assert old("serving.machine:MachineFacts")("linux", "cpu", True, 4, 8, 6).cpu_cores == 4
    assert old("planning.prediction:StageAt")(0, 1, (), (), None, "", "work").work == "work"
    assert old("planning.prediction:Prediction")(*range(15)).ttft_seconds == 5
    assert old("models.sources.hub:HubFile")("name", 1, sha256="a" * 64).sha256 == "a" * 64


def use_the_engine() -> None:
    assert old("engine.memory:MemoryReading")(1, 2, 3).resident == 3
    assert old("engine.gguf:GgufHeader")({}, {"a": 1}).tensor_types == {"a": 1}
    cache = import_module("mlx_lm.models.cache").KVCache
    stage = Mock(make_cache=lambda: [cache()], state_arrays=Mock(return_value=[]))
    table = old("engine.cache_table:CacheTable")(stage, 2)
    table.adopt(1, table.fresh(), 7)
    assert table.apply([CacheOperation("new", 2), CacheOperation("cut", 1, rows=(0,))]) == {7: 0}
    assert table.count == 2


@pytest.mark.posix("it imports mlx-lm as programs of the releases did, which fails on Windows")
def test_the_engine_needs_no_argument_that_was_added_later() -> None:
    with_engine(use_the_engine)


def test_a_call_that_fits_no_release_is_an_error() -> None:
    with pytest.raises(TypeError, match="now"):
        old("serving.epochs:EpochBook")().delete("instance")


def test_reasons_need_no_constraints(monkeypatch: pytest.MonkeyPatch) -> None:
    reasons = create_autospec(old("planning.preview_texts:reasons"), return_value=["why"])
    monkeypatch.setattr("meshinfer._compat.retired.first_calls.reasons_for", reasons)

    assert old("planning.explain:reasons")("topology", "card", ["plan"], too_tight=[]) == ["why"]
    reasons.assert_called_once_with("topology", "card", ["plan"], [], Constraints(), is_running=False)


def test_kept_caches_are_violations() -> None:
    readings = [SimpleNamespace(node="ada", kept_bytes=0), SimpleNamespace(node="bob", kept_bytes=5)]

    assert old("testing.chaos:kept_violations")(readings) == ["4: node bob keeps 5 bytes for nobody"]


def test_a_held_seat_has_its_flags_and_flat_fields() -> None:
    held_seat, key = old("serving.held_seat:HeldSeat"), old("serving.held_seat:SeatKey")
    seat = held_seat(key("1f" * 8, 1, 0), Mock(), 1, 10, "loading", 5.0, 2.0, 0.5, listens=True, outlives=True)
    assert (seat.last_progress_at, seat.progress, seat.is_loading, seat.is_superseded) == (2.0, 0.5, True, True)
    seat.loaded, seat.sessions, seat.linked = True, 3, True
    assert (seat.is_warm, seat.report.sessions, seat.is_connected) == (True, 3, True)
    changed = replace(seat, sessions=4)
    assert (changed.sessions, changed.loaded, seat.sessions) == (4, True, 3)
    standby = held_seat.standby(key("1f" * 8, -1, 0), Mock(), {MAIN_POOL: 10}, 0.0)
    assert (standby.is_standby, standby.state, standby.promised_bytes, standby.warm_bytes) == (True, "loading", 0, 10)


def test_the_retired_verifier_finds_damage(model: WholeModel) -> None:
    verifier, pieces = old("models.parts:PieceVerifier")(), model.index.pieces
    assert not list(verifier.damaged(model, pieces, ProgressObserver()))
    damage(model.files / "config.json")
    assert [piece.file for piece in verifier.damaged(model, pieces, ProgressObserver())] == ["config.json"]


def test_use_is_timed_from_its_first_look() -> None:
    use = old("serving.placement.demand:Use")().seen(0, 4, 10.0).seen(0, 4, 11.0)
    assert (use.is_idle_for(5, 14.9), use.is_idle_for(5, 15.0)) == (False, True)
    busy = use.seen(5, 4, 16.0).seen(6, 4, 18.0)
    assert not busy.is_idle_for(0, 20.0)
    assert (busy.has_queue_for(3, 18.9), busy.has_queue_for(3, 19.0)) == (False, True)
    assert not busy.seen(4, 4, 20.0).has_queue_for(0, 20.0)


def test_the_retired_functions_of_the_piece_process_work() -> None:
    send, receive = (old(f"serving.model_files.piece_messages:{name}") for name in ("send", "receive"))
    ours, theirs = socket.socketpair()
    with ours:
        send(ours, b"hello")
    with theirs:
        assert [receive(theirs), receive(theirs)] == [(b"hello", None), (None, None)]


def use_batches() -> None:
    batches = old("engine.batching:MicroBatches")(1, prompts_at_once=2, chunk_tokens=8)
    for session, length in ((1, 41), (2, 17), (3, 9)):
        batches.insert(session, [session] * length)
    assert [forward.rows[0][0] for forward in iter(batches.next_chunk, None)] == [1, 2, 1, 2, 1, 3, 1, 1]

    passes: list[Any] = []
    batcher = old("engine.batching:Batcher")(passes.append, lambda: [9], max_rows=1, prompts_at_once=1, chunk_tokens=8)
    batcher.insert(1, [5, 6, 7])
    for _ in range(3):
        batcher.advance()
    assert [forward.tokens.tolist() for forward in passes] == [[[5, 6]], [[7]], [[9]]]

    steppers = import_module("tests.pipeline.local_pipeline").steppers
    names = ("llama", "gemma3_text", "nemotron_h")
    assert [steppers(name, ())[0].tolerates_padding for name in names] == [True, True, False]


@pytest.mark.posix("it imports mlx-lm as programs of the releases did, which fails on Windows")
def test_batches_choose_their_own_forward_passes() -> None:
    with_engine(use_batches)


def test_micro_batches_ask_their_draft_model() -> None:
    batches = old("pipeline.batching:MicroBatches")(1, prompts_at_once=1, guesses=True, draft=lambda *_: [8, 9])
    batches.insert(1, [7])
    batches.regroup()
    assert batches.decode((1,)).tokens == [(7, 8, 9)]


def test_the_first_stage_of_a_loop_takes_turns() -> None:
    load = LoadSeat(
        "", "1f" * 8, 1, Placement("m", "d", 2, "pipeline", DIRECT, 64, 1, (Seat("a", 0, 2),)), 0, "", 16, 0
    )
    stage = old("testing.exact_engine:ExactStage")(load)
    loop = old("pipeline.seat_loop:SeatLoop")(load, stage, Mock(), old("pipeline.counters:RunnerCounters")(), Mock())
    loop.first_stage.open(
        OpenSession("a" * 32, load.instance_id, 1, (5, 6, 7), 0, 2, (), Sampling(seed=0)), Mock(peer="origin")
    )
    loop.first_stage.turn()
    assert stage.sessions.positions() == {1: 2}
