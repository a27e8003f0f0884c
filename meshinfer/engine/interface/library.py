"""An inference library, and how to find it by its name."""

from __future__ import annotations

import pkgutil
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from meshinfer.base.errors import BadInput
from meshinfer.topology.engines import DEFAULT_ENGINE, PROFILES

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path

    from meshinfer.base.ids import ModelId
    from meshinfer.engine.interface.encoders import Embedder
    from meshinfer.engine.interface.sampling import Sampler
    from meshinfer.engine.interface.stage import EngineStage
    from meshinfer.engine.layer_check import CheckedModel
    from meshinfer.models.pieces import TensorUse
    from meshinfer.planning.model_card import ModelCard
    from meshinfer.wire.found_devices import FoundDevice
    from meshinfer.wire.layer_check import CheckOrder
    from meshinfer.wire.runner_control import LoadSeat
    from meshinfer.wire.speed_probe import LayerShape, MeasuredKind, MemoryTrial


def find_engine(name: str = DEFAULT_ENGINE) -> Engine:
    """The engine with this name. Its library is not loaded yet.

    Raises:
        BadInput: there is no such engine.
    """
    if name not in PROFILES:
        raise BadInput(f"unknown engine {name!r}", expected=" or ".join(PROFILES))
    return pkgutil.resolve_name(PROFILES[name].code)()


@dataclass(frozen=True, slots=True)
class ComputeDevice:
    """The device on which an engine computes."""

    name: str
    operations: str
    """A sentence for users that says which implementation, such as our CPU kernels, computes on the device, and why."""
    memory_bytes: int
    """Device memory that one process can currently allocate. 0 if the device has no memory of its own (a CPU)."""
    timer: Callable[[], float]
    """The clock for timing a computation, chosen so that other load on this machine does not distort the result."""


class Engine(Protocol):
    """An inference library, such as MLX or llama.cpp. Each method imports only the parts of it that it needs."""

    def choose_gpus(self, *, only_cpu: bool) -> None:
        """Select the GPUs that this process sees, before it computes. The default engine keeps its main device."""

    def find_devices(self) -> Sequence[FoundDevice]:
        """The devices among which an offloading engine divides a seat. The default engine lists none."""
        return ()

    def try_device(self, device_id: str) -> None:
        """Run tiny models on one of those devices. Raises EngineFault if it computes wrongly."""

    def prepare(self) -> ComputeDevice:
        """Import the library and initialise the device, so that a spare runner can load a seat without delay."""
        ...

    def check(self, directory: Path) -> None:
        """Raise BadInput if the model's config shows that it cannot run here. Its weights may be missing."""
        ...

    def describe(
        self, directory: Path, model_id: ModelId, digest: str = ""
    ) -> tuple[ModelCard, dict[tuple[str, str], TensorUse]]:
        """Read a model's layer sizes, split points and KV cache size (its card), and which stages need each tensor.

        If `digest` is empty, all of the model's files are read to compute it.
        """
        ...

    def measure(
        self, kinds: Sequence[tuple[str, LayerShape]], seconds: float, memory_bytes: int, device_id: str = ""
    ) -> tuple[tuple[MeasuredKind, ...], MemoryTrial | None]:
        """Measure the compute speed for each kind of weights in `kinds`, in about `seconds` overall.

        If `memory_bytes` is not 0, also test whether that much memory can be allocated. `device_id` is one of the
        devices that an offloading engine has listed.
        """
        ...

    def tune_cpu(self, unless_disturbed: Callable[[Callable[[], Any]], Any]) -> None:
        """Measure and store the engine's best settings for this CPU, if it has any and they are due.

        `unless_disturbed` returns a measurement's result, or None if other programs have interfered. The next speed
        probe then tries again.
        """

    def checked_model(self, order: CheckOrder, *, is_reference: bool) -> CheckedModel:
        """Prepare a new process for one side of the layer check, and open the model."""
        ...

    def checked_embedder(self, order: CheckOrder, *, is_reference: bool) -> Embedder:
        """Prepare a new process likewise, and load an embedding model or a reranker."""
        ...

    def load(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> EngineStage:
        """Load the layers of a seat, and its draft model, MTP head or vision encoder if it has one.

        The result must derive from `pipeline.stage.PipelineStage`.

        Args:
            load: the seat to load. Its placement must be valid.
            progress: called with loaded bytes, total bytes and bytes of the next layer.
            files_pending: whether weight files are still arriving, so that a missing tensor is waited for.
        """
        ...

    def load_embedder(
        self, load: LoadSeat, progress: Callable[[int, int, int], None], files_pending: Callable[[], bool]
    ) -> Embedder:
        """Load a whole embedding model or reranker as a single seat. The arguments are those of `Engine.load`."""
        ...

    def rebind(self, load: LoadSeat) -> None:
        """Reuse the most recently loaded stage for a new placement (epoch) in which its seat has the same layers."""
        ...

    def sampler(self) -> Sampler: ...

    def reporting_out_of_memory(self) -> AbstractContextManager[None]:
        """A context that turns the library's errors for failed allocations into OutOfMemory."""
        ...
