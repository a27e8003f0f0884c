"""The MTP head of a GGUF file: a last stage drafts as llama.cpp does with the whole file, and never changes the text."""

# pyright: basic

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from meshinfer.base.errors import MeshinferError, OutOfMemory
from meshinfer.engine.llama.drafting import mtp_context, mtp_head
from meshinfer.engine.llama.drafting.mtp_context import MtpContext
from meshinfer.engine.llama.graphs.graph_cut import drop_nodes
from meshinfer.engine.llama.library import lc
from meshinfer.engine.llama.loading.cuts import layer_count, legal_cuts
from meshinfer.models.formats.filenames import MTP_HEAD
from meshinfer.models.formats.gguf import GgufHeader, read_header
from meshinfer.models.formats.gguf_mtp import HEAD_TENSORS, gguf_head_card
from meshinfer.wire.records import Sampling
from tests import slow_except
from tests.engine.llama.faulty_gpu import linux_only
from tests.engine.llama.mtp_kit import complete_deepseek_head, separate_head, write_predicting_qwen4
from tests.engine.llama.qwen4_head import mlx_vlm_head
from tests.engine.llama.stage_kit import write_gguf_model, write_predicting_gguf
from tests.engine.llama.tiny_recipes import KV_HEADS, MTP, RECIPES, VOCABULARY
from tests.engine.test_conformance import PROMPT, PROMPTS, SUBJECTS, Model, Pipeline, sessions
from tests.pipeline.draft_kit import fix_draft_length
from tests.pipeline.pipeline_kit import GREEDY
from tests.pipeline.resume_kit import wanted

pytestmark = pytest.mark.ci

DRAFTS = 3
SAMPLED = Sampling(seed=7)
QWEN4 = {"attention.compress_ratios": [0, 0, 0, 4, 4], "attention.indexer.head_count": 16}
"""With fewer random indexer heads, blocks tie at a score of 0, and each library selects other ones."""
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    **{name: (f"{name}+mtp" if f"{name}+mtp" in RECIPES else name, {}) for name in HEAD_TENSORS},
    "glm5-next": ("glm5-next+mtp", {"keys": {KV_HEADS: [0, 0, 0, 1] * 3 + [1]}}),
    "qwen4exp": ("qwen4exp+mtp", {"layers": 4, "keys": QWEN4}),
    "tied": ("qwen35+mtp", {"tied": True}),
    "shared indexers": ("glm-dsa+5.2", {"keys": MTP}),
}
CASES |= {f"{name} separate": CASES[name] for name in HEAD_TENSORS}


@pytest.fixture(autouse=True)
def _always_drafts(monkeypatch: pytest.MonkeyPatch) -> None:
    fix_draft_length(monkeypatch, DRAFTS)


@pytest.fixture(params=slow_except(["qwen35", "qwen4exp"], ["qwen35"]))
def model(tmp_path: Path, request: pytest.FixtureRequest) -> Model:
    if request.param == "qwen4exp":
        return Model(SUBJECTS["llama"], write_predicting_qwen4(tmp_path), 5)
    return Model(SUBJECTS["llama"], write_predicting_gguf(tmp_path, keys={"full_attention_interval": 2}), 5)


def llama_draft_logits(directory: Path, text: Sequence[int]) -> np.ndarray:
    """The logits of the greedy draft tokens after `text`, from the whole file and with none of the engine's code.

    Qwen 4's head is mlx-vlm's.
    """
    loading = lc.llama_model_default_params()
    loading.load_mtp = True
    whole = lc.llama_model_load_from_file(bytes(directory / "model.gguf"), loading)
    is_separate = (directory / MTP_HEAD).exists()
    drafter = lc.llama_model_load_from_file(bytes(directory / MTP_HEAD), loading) if is_separate else whole
    settings, of_head = lc.llama_context_default_params(), lc.llama_context_default_params()
    for each in (settings, of_head):
        each.n_ctx, each.n_threads, each.n_threads_batch = 256, 1, 1
    settings.type_k = settings.type_v = lc.GGML_TYPE_F32
    settings.flash_attn_type, of_head.ctx_type = lc.LLAMA_FLASH_ATTN_TYPE_DISABLED, lc.LLAMA_CONTEXT_TYPE_MTP
    trunk, head = lc.llama_init_from_model(whole, settings), lc.llama_init_from_model(drafter, of_head)
    lc.llama_set_embeddings_nextn(trunk, True, False)
    lc.llama_set_embeddings_nextn(head, True, True)

    def run(context: Any, tokens: Sequence[int], hidden: np.ndarray | None = None) -> np.ndarray:
        ids = (ctypes.c_int32 * len(tokens))(*tokens)
        batch = lc.llama_batch_get_one(ids, len(tokens))
        if hidden is not None:
            batch.embd = hidden.ctypes.data_as(ctypes.POINTER(ctypes.c_float))
        assert lc.llama_decode(context, batch) == 0
        shape = len(tokens), lc.llama_model_n_embd_out(whole)
        return np.ctypeslib.as_array(lc.llama_get_embeddings_nextn(context), shape).copy()

    def llama_head(tokens: Sequence[int], hidden: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        state = run(head, tokens, hidden)
        return np.ctypeslib.as_array(lc.llama_get_logits_ith(head, -1), (VOCABULARY,)).copy(), state

    file = directory / (MTP_HEAD if is_separate else "model.gguf")
    predict = mlx_vlm_head(file) if read_header(file).architecture == "qwen4exp" else llama_head
    states, logits = run(trunk, text[:-1]), []
    for token, hidden in zip(text[1:-1], states, strict=False):
        predict([token], hidden)
    token, hidden = text[-1], states[-1]
    for _ in range(DRAFTS):
        row, hidden = predict([token], hidden)
        logits.append(row)
        token = int(row.argmax())
    for context in (head, trunk):
        lc.llama_free(context)
    for loaded in {whole, drafter}:
        lc.llama_model_free(loaded)
    return np.array(logits)


def record_drafts(monkeypatch: pytest.MonkeyPatch) -> list[tuple[list[int], np.ndarray]]:
    """For each draft token from now on: the text before it, and the head's logits."""
    seen: list[tuple[list[int], np.ndarray]] = []
    add = mtp_head._Draft.add

    def record(draft: Any, logits: Any, output: np.ndarray) -> None:
        seen.append(([*draft.request.tokens(), *(each.token_id for each in draft.samples)], logits.row(0).copy()))
        add(draft, logits, output)

    monkeypatch.setattr(mtp_head._Draft, "add", record)
    return seen


def model_of(case: str, directory: Path) -> tuple[Model, GgufHeader, Sequence[int]]:
    recipe, options = CASES[case]
    file = write_gguf_model(recipe, directory, **options) / "model.gguf"
    if case.startswith("deepseek4"):
        complete_deepseek_head(file)
    if case.endswith("separate"):
        separate_head(file, directory / MTP_HEAD)
    header = read_header(file)
    prompt = PROMPT[:3] if "dsa" in recipe or "32" in recipe else PROMPT  # random indexers have ties in longer texts
    return Model(SUBJECTS["llama"], directory, layer_count(header)), header, prompt


@pytest.mark.gpu
@linux_only
@pytest.mark.parametrize("case", slow_except(list(HEAD_TENSORS), ["qwen35moe", "glm4moe"]))
def test_a_gpu_drafts_for_two_sessions_as_the_cpu_does_for_each(
    case: str, gpu: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    (model, _, prompt), seen = model_of(case, tmp_path), record_drafts(monkeypatch)
    prompt = prompt[:3] if case == "glm5-next" else prompt  # its indexer breaks ties by cell
    records = [wanted(number, [*prompt[:-1], 5 + number], 8, GREEDY) for number in (1, 2)]
    for record in records:
        Pipeline(model, (), mtp=True).run(record)
    on_cpu = {tuple(text): logits for text, logits in seen}
    seen.clear()
    Pipeline(model, (), mtp=True, gpu=gpu).run(*records)
    pairs = [(logits, on_cpu[tuple(text)]) for text, logits in seen if tuple(text) in on_cpu]
    assert len(pairs) >= 3 * DRAFTS
    np.testing.assert_allclose(*zip(*pairs, strict=True), atol=0.03)


@pytest.mark.parametrize("case", slow_except(list(CASES), ["qwen35moe", "qwen4exp separate"]))
def test_a_last_stage_drafts_as_the_whole_model_does(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (model, header, prompt), seen = model_of(case, tmp_path), record_drafts(monkeypatch)
    expected = model.greedy(prompt, 8)
    for cuts in [(), *((cut,) for cut in legal_cuts(header))]:
        seen.clear()
        assert Pipeline(model, cuts, mtp=True).run(wanted(1, prompt, 8, GREEDY)) == [expected]
        for first in (0, DRAFTS, 2 * DRAFTS):  # after the prompt, and after rejections
            logits = np.array([each for _, each in seen[first : first + DRAFTS]])
            reference = llama_draft_logits(tmp_path, seen[first][0])
            np.testing.assert_allclose(logits, reference, atol=0.02, err_msg=f"{cuts}")
            assert logits.argmax(1).tolist() == reference.argmax(1).tolist()


@pytest.mark.parametrize("width", [1, mtp_head._GPU_WIDTH])
def test_accepted_draft_tokens_enter_the_cache_of_the_head(width: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    model, seen = Model(SUBJECTS["llama"], write_predicting_gguf(tmp_path), 5), record_drafts(monkeypatch)
    dropped: list[int] = []
    monkeypatch.setattr(
        mtp_context, "drop_nodes", lambda graph, mask: (dropped.append(mask.sum()), drop_nodes(graph, mask))
    )
    pipeline, prompt = Pipeline(model, (2,), context=256, mtp=True), [3 + index for index in range(150)]
    pipeline.stages[-1].mtp._width = width
    assert pipeline.run(wanted(1, prompt, 40, GREEDY)) == [model.greedy(prompt, 40)]
    assert sum(step.samples for step in pipeline.steps) < 25
    assert min(dropped) > 10, "only their keys and values are computed"
    logits = [each for _, each in seen[5 * DRAFTS : 6 * DRAFTS]]
    np.testing.assert_allclose(logits, llama_draft_logits(tmp_path, seen[5 * DRAFTS][0]), atol=1e-3)


def test_it_drafts_after_a_failover_a_cache_hit_and_a_resize(model: Model, monkeypatch: pytest.MonkeyPatch):
    expected, seen = Pipeline(model).run(wanted(1, PROMPT, 30, SAMPLED)), record_drafts(monkeypatch)
    pipeline = Pipeline(model, mtp=True)
    for number in (1, 2):
        assert pipeline.run(wanted(number, PROMPT, 30, SAMPLED)) == expected
    assert all(pipeline.origin.cached.values())
    assert [text for text, _ in seen].count([*PROMPT, expected[0][0]]) == 2
    for number, lost in enumerate((1, 2), 3):
        seen.clear()
        pipeline.run(wanted(number, PROMPT, 30, SAMPLED), until=lambda: len(seen) >= 2 * DRAFTS)
        seen.clear()
        assert pipeline.fail_over(lost) == expected
        assert seen
    pipeline.rebind(context_tokens=256)
    seen.clear()
    assert pipeline.run(wanted(5, PROMPT, 30, SAMPLED)) == expected
    assert seen
    pipeline.rebind(mtp=False)
    assert pipeline.stages[-1].mtp is None
    assert pipeline.run(wanted(7, PROMPT, 30, SAMPLED)) == expected


def test_a_stage_with_a_head_serves_several_sessions_at_once(model: Model):
    assert Pipeline(model, mtp=True).run(*sessions(10)) == [model.greedy(prompt, 10) for prompt in PROMPTS]


def test_it_drafts_beyond_its_window(model: Model, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(mtp_head, "MTP_WINDOW_TOKENS", 32)
    record, pipeline = wanted(1, PROMPT, 80, SAMPLED), Pipeline(model, (), mtp=True)
    assert pipeline.run(record) == Pipeline(model, ()).run(record)
    assert sum(step.samples for step in pipeline.steps) <= 40


def test_a_stage_with_a_head_takes_part_in_a_shared_prefill(model: Model):
    pipeline, payloads = Pipeline(model, (), mtp=True), []
    for stage in (pipeline.stages[0], Pipeline(model, ()).stages[0]):
        activations: Any = ()
        for layers in (range(2), range(2, 5)):
            with closing(stage.prefill_layers(layers, 8)) as sequence:
                activations = sequence.prefill(PROMPT[:8], activations)
                payloads.append([*map(bytes, sequence.export_block(8, with_state=True))])
    assert payloads[:2] == payloads[2:]
    assert pipeline.run(wanted(1, PROMPT, 20, GREEDY)) == [model.greedy(PROMPT, 20)]
    assert sum(step.samples for step in pipeline.steps) < 15


@pytest.mark.parametrize(
    ("method", "error"), [("__init__", OutOfMemory), ("extend", MeshinferError), ("predict", MeshinferError)]
)
def test_a_head_that_fails_changes_no_token(model: Model, method: str, error: Any, monkeypatch: pytest.MonkeyPatch):
    def fail(*_: object) -> None:
        raise error("on purpose")

    monkeypatch.setattr(MtpContext, method, fail)
    assert Pipeline(model, (2,), mtp=True).run(wanted(1, PROMPT, 10, GREEDY)) == [model.greedy(PROMPT, 10)]


@pytest.mark.parametrize(
    ("recipe", "keys"),
    [
        ("qwen35", {}),
        ("qwen35", {"nextn_predict_layers": 2}),
        ("qwen4exp+mtp", {"attention.recurrent_layers": lambda layer: layer % 4 != 3}),
        ("deepseek2+mtp", {"attention.q_lora_rank": 0}),
    ],
)
def test_a_head_that_llama_cpp_may_abort_on_is_not_offered(recipe: str, keys: dict[str, Any], tmp_path: Path):
    assert gguf_head_card(read_header(write_gguf_model(recipe, tmp_path, keys=keys) / "model.gguf")) is None
