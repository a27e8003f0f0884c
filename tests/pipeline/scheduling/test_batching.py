"""`pipeline.scheduling.batching` and `engine.mlx.stepping`: tokens equal those of mlx-lm, and invalid steps are refused."""

from __future__ import annotations

import pytest

from meshinfer.base.errors import ProtocolError
from meshinfer.engine.mlx.loading.structure import Structure
from meshinfer.engine.mlx.stepping import MlxStage
from meshinfer.wire.frames import Tensor, TensorSpec
from meshinfer.wire.steps import CacheOperation, StepControl
from tests import slow_except
from tests.engine.mlx.tiny_models import VOCABULARY, make_model
from tests.pipeline.local_pipeline import EARLY, LATE, LocalPipeline, steppers, whole

FAMILIES = (
    "llama", "gemma3_text", "gpt_oss", "qwen3_moe", "mamba2", "rwkv7", "falcon_h1", "lfm2", "nemotron_h", "qwen3_next",
    "deepseek_v3",
)  # fmt: skip


@pytest.mark.parametrize("name", slow_except(FAMILIES, ("llama", "gemma3_text", "qwen3_next")))
def test_split_batches_give_the_same_tokens_as_the_whole_model(name: str):
    cuts = Structure.probe(make_model(name)).cut_points
    pipeline = LocalPipeline(steppers(name, (cuts[0], cuts[-1])))
    answers = pipeline.run(6)
    for session, prompt in enumerate((*EARLY, *LATE), 1):
        assert answers[session] == whole(name, prompt, 6), f"session {session}"
    rest = StepControl(pipeline.batcher.take_operations())
    for stage in pipeline.stages:
        stage.run(rest, None)
        assert (stage.caches.count, stage.caches.size_bytes) == (0, 0)


def test_company_changes_no_answer_of_a_model_that_cannot_batch():
    pipeline = LocalPipeline(steppers("afm7", ()))
    answers = pipeline.run(2)
    assert pipeline.max_rows == 1
    for session, prompt in enumerate((*EARLY, *LATE), 1):
        assert answers[session] == whole("afm7", prompt, 2), f"session {session}"


# --- invalid steps --------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def stepper() -> MlxStage:
    return steppers("llama", (2,))[1]


NEW = (CacheOperation("new", 1), CacheOperation("new", 2), CacheOperation("merge", 3, (1, 2)))


@pytest.mark.parametrize(
    "operations",
    [
        (CacheOperation("new", 0),),
        (CacheOperation("new", 1), CacheOperation("new", 1)),
        tuple(CacheOperation("new", number) for number in range(1, 100)),
        (CacheOperation("merge", 9, (7,)),),
        (CacheOperation("merge", 9),),
        (*NEW, CacheOperation("merge", 9, (3,))),
        (*NEW, CacheOperation("filter", 3, rows=(2,))),
        (*NEW, CacheOperation("filter", 3, rows=(0, 1, 0))),
        (*NEW, CacheOperation("filter", 3)),
        (*NEW, CacheOperation("filter", 1, rows=(0,))),
        (*NEW, CacheOperation("extend", 3, (3,))),
        (*NEW, CacheOperation("extend", 3, (1,))),
        (*NEW, CacheOperation("extend", 3)),
        (*NEW, CacheOperation("copy", 4, (3,)), CacheOperation("extend", 3, (4,)), CacheOperation("extend", 3, (4,))),
        (CacheOperation("free", 9),),
        (CacheOperation("copy", 9, (8,)),),
        (CacheOperation("cut", 9, rows=(0,)),),
        (*NEW, CacheOperation("cut", 3, rows=(0,))),
        (*NEW, CacheOperation("cut", 1, rows=(1,))),
        (*NEW, CacheOperation("cut", 1)),
    ],
)
def test_invalid_cache_operations_are_refused(stepper: MlxStage, operations: tuple[CacheOperation, ...]):
    stepper.clear()
    with pytest.raises(ProtocolError):
        stepper.caches.apply(operations, {})


def tensor(dtype: str, *shape: int, fill: int = 0) -> Tensor:
    spec = TensorSpec(dtype, shape)
    data = fill.to_bytes(4, "little", signed=True) * (spec.size_bytes // 4)
    return Tensor(spec, memoryview(data))


TWO_ROWS = StepControl(NEW, 3, ((1, 0, 2), (2, 0, 2)))
IDS, CARRIED = tensor("int32", 2, 2), tensor("float32", 2, 2, 32)


@pytest.mark.parametrize(
    ("control", "tensors"),
    [
        (TWO_ROWS, ()),
        (TWO_ROWS, (IDS,)),
        (TWO_ROWS, (IDS, CARRIED, CARRIED)),
        (TWO_ROWS, (tensor("float32", 2, 2), CARRIED)),
        (TWO_ROWS, (tensor("int32", 4), CARRIED)),
        (TWO_ROWS, (tensor("int32", 2, 2, fill=VOCABULARY), CARRIED)),
        (TWO_ROWS, (tensor("int32", 2, 2, fill=-1), CARRIED)),
        (TWO_ROWS, (tensor("int32", 2, 0), tensor("float32", 2, 0, 32))),
        (TWO_ROWS, (tensor("int32", 2, 100), tensor("float32", 2, 100, 32))),
        (TWO_ROWS, (IDS, tensor("float32", 2, 2, 31))),
        (TWO_ROWS, (IDS, tensor("float32", 2, 1, 32))),
        (TWO_ROWS, (IDS, tensor("int32", 2, 2, 32))),
        (StepControl(NEW, 3, ((1, 0, 2),)), (IDS, CARRIED)),
        (StepControl(NEW, 3, ((1, 0, 3), (2, 0, 2))), (IDS, CARRIED)),
        (StepControl(NEW, 3, TWO_ROWS.rows, samples=True), (IDS, CARRIED)),
        (StepControl(NEW, 9, TWO_ROWS.rows), (IDS, CARRIED)),
        (StepControl(NEW, 1, ((1, 0, 2),)), (tensor("int32", 1, 2), tensor("float32", 1, 2, 32))),
        (StepControl(NEW), (IDS, CARRIED)),
    ],
)
def test_invalid_tensors_are_refused(stepper: MlxStage, control: StepControl, tensors: tuple[Tensor, ...]):
    stepper.clear()
    with pytest.raises(ProtocolError):
        stepper.run(control, *stepper.accept(control, tensors))


def test_valid_steps_run(stepper: MlxStage):
    stepper.clear()
    assert stepper.run(TWO_ROWS, *stepper.accept(TWO_ROWS, (IDS, CARRIED))) is None
    half = Tensor(TensorSpec("bfloat16", (2, 1, 32)), memoryview(bytes(128)))
    control = StepControl((), 3, ((1, 2, 1), (2, 2, 1)), samples=True)
    logits = stepper.run(control, *stepper.accept(control, (tensor("int32", 2, 1), half)))
    assert logits.shape == (2, VOCABULARY)
    assert stepper.caches.size_bytes > 0
