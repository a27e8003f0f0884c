"""Loads a seat: builds the whole model with lazy parameters, then reads only those that its layers need.

1. `engine.mlx.loading.headers` checks the headers of all tensor files before MLX opens one.
2. mlx-lm builds the model with lazy parameters. A GGUF file is read in place (`engine.mlx.gguf.weights`). Its quantised
   layers use `engine.mlx.gguf.layers`, or MLX's own layers if the CPU kernels are not in use. Any LoRA adapter is
   applied (`engine.mlx.loading.adapters`).
3. On a CPU, activations become float32, and matrices become row-major (`engine.mlx.cpu.float32`). Without the CPU kernels,
   float parameters and quantisation scales become float32 instead, lazily.
4. The model becomes a `Stage`. The graph of one step shows which parameters it reads (`engine.mlx.steps.graph`): those of its
   layers, the embedding on the first stage, the final norm and LM head on the last. In a tensor group
   (`engine.mlx.distributed.tensor_group`), the layers are sharded first, and only the first rank has the LM head.
5. These parameters are read into memory layer by layer, with progress reports. All others are never read. If only parts of
   the model's files are stored here (`models.parts`), each layer is read once all its tensors have been downloaded.
   On a Mac, each layer is wired as soon as it is read (`engine.mlx.machine.memory`).
6. On a GPU a few warm-up steps run, because the first steps compile kernels. A CPU needs no warm-up: its first step takes as
   long as the second (measured: 0.38 and 0.43 s on a busy machine), and skipping the warm-up makes a failover 0.2 s faster.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import mlx.core as mx
import mlx_lm
from mlx import nn
from mlx.utils import tree_flatten
from mlx_lm.models import llama, qwen3_5
from mlx_lm.utils import _get_classes, load_config, load_model  # pyright: ignore[reportPrivateUsage] - the default of load_model

from meshinfer.base.errors import BadInput, CorruptModel, MissingExtra
from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
from meshinfer.engine.mlx.cpu.weight_layout import interleave_weights
from meshinfer.engine.mlx.distributed.tensor_group import TensorGroup, shard
from meshinfer.engine.mlx.experts.expert_cache import ExpertCache, without_reads
from meshinfer.engine.mlx.experts.expert_places import ExpertPlaces, find_experts
from meshinfer.engine.mlx.experts.expert_reads import ExpertFiles
from meshinfer.engine.mlx.gguf.gemma2 import WindowedGemma2
from meshinfer.engine.mlx.gguf.layers import convert_blocks, use_blocks, without_unused
from meshinfer.engine.mlx.gguf.qwen35 import TiledQwen35
from meshinfer.engine.mlx.gguf.weights import rope_arrays, set_weights, unfused
from meshinfer.engine.mlx.loading.adapters import apply_adapter
from meshinfer.engine.mlx.loading.headers import checked_weights, directory_with
from meshinfer.engine.mlx.loading.idefics import IdeficsArguments, text_weights
from meshinfer.engine.mlx.loading.structure import Structure, arrays_in, layers_of
from meshinfer.engine.mlx.loading.tensor_uses import (
    FileTensor,
    PartialFiles,
    gguf_tensors,
    recorded_tensors,
    tensors_behind,
    unchanged_tensors,
)
from meshinfer.engine.mlx.loading.transformers5 import (
    WITH_OTHER_EXPERTS,
    earlier_config,
    earlier_experts,
    mark_moved_rope,
)
from meshinfer.engine.mlx.machine.memory import reporting_out_of_memory, wire_weights
from meshinfer.engine.mlx.stage import Stage
from meshinfer.engine.mlx.steps.graph import LazyGraph
from meshinfer.engine.mlx.vlm.general import GeneralModel
from meshinfer.engine.mlx.vlm.loading import load_text_model
from meshinfer.models.formats.adapters import ADAPTER, STORED_ADAPTER
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.extras import needed_extra
from meshinfer.models.formats.filenames import CONFIG, STORED_RANGES, missing_shards
from meshinfer.models.formats.gguf import read_model_header, stored_gguf
from meshinfer.models.formats.gguf_mlx import BLOCKS, architecture_of, mlx_config, mlx_refusal, tensor_parts
from meshinfer.models.formats.mtp import FAMILIES, without_head
from meshinfer.models.formats.own_code import called, check_code, is_trusted
from meshinfer.models.formats.runnable import check_config
from meshinfer.planning.devices.engines import IDEFICS_TYPES
from meshinfer.topology.kv_format import KvFormat

LoadObserver = Callable[[int, int, int], None]
"""Called with (loaded bytes, total bytes, bytes of the next layer) before the first layer and after each one."""

_WARM_UP_TOKENS = 2
"""Length of a warm-up or tracing step. It exceeds one token so that models take their prefill code path."""
_WARM_UP_STEPS = (_WARM_UP_TOKENS, 1, 16, 32, 64)
"""Tokens of each warm-up step. CUDA compiles quantised products separately for tiles of 16, 32 and 64 rows."""


@dataclass(frozen=True, slots=True)
class LoadedSeat:
    """A stage that is ready to run."""

    stage: Stage
    model_type: str
    vocab_size: int
    """Exclusive upper bound for token ids. Callers must enforce it, because MLX does not check indices."""
    weight_bytes: int
    """Size of the parameters in memory."""
    group: TensorGroup | None = None
    """The seat's tensor group, or None if one node runs the stage."""
    experts: ExpertCache | None = None
    """Cache of the experts that are read from disk, or None if all experts are in memory."""

    @property
    def leads(self) -> bool:
        """Whether this seat's outputs are used. All ranks compute identical outputs, so only rank 0's are used."""
        return self.group is None or self.group.rank() == 0


_PREFIXES = {"gpt2": "transformer."}
"""Prefix to strip from tensor names, by model type.

transformers writes the prefix, but mlx-lm does not expect it: the original GPT-2 was published without it.
"""


@reporting_out_of_memory()
def load_seat(
    directory: Path,
    start: int,
    end: int | None,
    *,
    computes_float32: bool,
    keeps_weights: bool = False,
    progress: LoadObserver = lambda _loaded, _total, _next: None,
    rank: int = 0,
    ranks: int = 1,
    still_come: Callable[[], bool] = lambda: False,
    kv_format: KvFormat = "f32",
    expert_slots: int = 0,
) -> LoadedSeat:
    """Load layers `[start, end)` of the model in `directory`; with `end` None, up to the last layer.

    `computes_float32` and `keeps_weights` are fields of `engine.mlx.machine.platform.Platform`. In a tensor group of
    several `ranks`, only this `rank`'s shard is read into memory. `still_come` returns whether parts of the files are
    still being fetched. With `expert_slots`, each layer holds that many routed experts, and the other experts are read
    from disk on demand (`engine.mlx.experts.expert_cache`).

    Raises:
        BadInput: the experts cannot be read from the disk.
        CorruptModel: a file is missing, truncated or invalid. The error names it.
        NotSplittable: the model cannot be split at these layers.
        OutOfMemory: an allocation failed.
    """
    expert_files = ExpertFiles(directory) if expert_slots else None
    as_stored: dict[FileTensor, mx.array] = {}
    with recorded_tensors(as_stored) as tensors:
        model, config = open_model(directory)
    experts = None
    if expert_files and (places := experts_of(directory, model, as_stored, slice(start, end))):
        experts = ExpertCache(model, places, expert_files, expert_slots)
    is_part = (directory / STORED_RANGES).exists()
    unchanged = unchanged_tensors(tensors, parameters_of(model)) if is_part and ranks > 1 else {}
    adapt_weights(model, keeps_weights=keeps_weights, computes_float32=computes_float32, is_gguf=BLOCKS in config)
    structure = Structure.probe(model)
    group = TensorGroup(rank, ranks) if ranks > 1 else None
    divided = shard(model, group) if group is not None else {}
    stage = Stage(model, start, structure.layer_count if end is None else end, structure)
    read = parameters_read_by(stage) if rank == 0 else _parameters_of_states(stage)
    # Include all parameters of this stage's layers. In models that choose experts in Python, such as dbrx, one step's
    # graph does not show them all.
    needed = _by_layer(model, read | _of_own_layers(stage))
    # Load all of dbrx's experts. They are copied from one stored tensor, which would stay in memory while any expert
    # remained lazy.
    if keeps_weights and config["model_type"] == "dbrx":
        read |= _of_own_layers(stage)
    files, rope = None, rope_arrays(model)
    if is_part:
        own_parts = {unchanged[path]: division for path, division in divided.items() if path in unchanged}
        groups = [[*group.values(), *rope] for group in needed]
        files = PartialFiles(directory, tensors, groups, still_come, own_parts, rank, ranks)
    slots = experts.install() if experts else {}
    by_layer = [[slots.get(id(array), array) for name, array in group.items() if name in read] for group in needed]
    sources = _sources({} if computes_float32 else as_stored, by_layer)
    # Drop the references to the stored tensors, or each would stay in memory beside the parameter made from it.
    tensors.clear()
    as_stored.clear()
    sizes = [sum(array.nbytes for array in group) for group in by_layer]
    total = sum(sizes)
    loaded, ahead = 0, [*sizes, 0]
    progress(loaded, total, ahead[0])
    for number, (arrays, (size, following)) in enumerate(zip(by_layer, pairwise(ahead), strict=True)):
        if files is not None:
            files.wait_for(
                number, lambda there, done=loaded, size=size: progress(done + int(there * size), total, size)
            )
        # Read from disk before computing: macOS kills a command buffer that waits about 5 s, as it may on a slow disk.
        read_arrays(directory, sources.pop(0))
        read_arrays(directory, arrays)
        if keeps_weights:
            interleave_weights(model, arrays)
        wire_weights()
        loaded += size
        progress(loaded, total, following)
    read_arrays(directory, rope)
    stage.kv_format = kv_format
    if not computes_float32:
        with without_reads(experts):
            _warm_up(stage, lambda: progress(total, total, 0))
    # Frees the parameters from before the conversion to float32, and the warm-up's buffers.
    mx.clear_cache()
    wire_weights()  # wire again: some models create more arrays in their first step
    return LoadedSeat(stage, str(config["model_type"]), vocabulary_of(model, structure), total, group, experts)


def experts_of(
    directory: Path, model: nn.Module, as_stored: Mapping[FileTensor, mx.array], layers: slice
) -> ExpertPlaces:
    """Locate the experts of `layers` in the files of a model from `open_model`. For errors, see `find_experts`."""
    return find_experts(directory, model, as_stored, layers, lambda: open_model(directory)[0])


def open_model(directory: Path) -> tuple[nn.Module, dict[str, Any]]:
    """Build the model in `directory` with lazy parameters, in the types in which they are stored. Reads no tensor.

    Returns:
        The model and its config.

    Raises:
        CorruptModel: mlx-lm cannot build a model from these files.
        BadInput: the model needs its own code, which is not trusted on this node.
    """
    config = read_json(directory / CONFIG)
    names = [path.name for path in directory.iterdir()]
    check_code(config, called(directory), names, trusts_code=is_trusted(directory))
    if files := stored_gguf(directory):
        model, config = _build_from_gguf(directory, files, config)
    else:
        _check_config(directory, config, names)
        weights = checked_weights(directory)
        try:
            model, config = _build(directory, weights.files)
        except CorruptModel:
            if not weights.additional:
                raise
            model, config = _build(directory, weights.all)
    if ADAPTER in config:
        apply_adapter(model, directory, config)
    return model, config


def check_runs(directory: Path) -> None:
    """Build the model from its config alone, with lazy random weights, and record a step.

    This detects an unsupported model before its weights are fetched. If the model cannot be built without weights, the
    check is skipped.

    Raises:
        BadInput: mlx-lm cannot compute this model on this machine.
    """
    try:
        with directory_with(directory, ()) as chosen:
            model, _ = _load(directory, chosen, strict=False)
    except ValueError, TypeError, KeyError, AttributeError, IndexError, RuntimeError, ZeroDivisionError:
        return  # not an error: many models cannot be built without their weights
    Structure.probe(model)


def _load(directory: Path, chosen: Path, *, strict: bool) -> tuple[nn.Module, dict[str, Any]]:
    """Build the model from `chosen`, a filtered mirror of `directory`, with mlx-lm or, for some types, mlx-vlm."""
    config = read_json(chosen / CONFIG)
    if needed_extra(config):
        return load_text_model(chosen, config, with_weights=strict), config
    printed = io.StringIO()
    try:
        with redirect_stdout(printed):
            trusts_code = is_trusted(directory)
            model, used = load_model(
                chosen,
                lazy=True,
                strict=strict,
                model_config=earlier_config(load_config(chosen)),
                get_model_classes=model_classes,
                trust_remote_code=trusts_code,
            )
            mark_moved_rope(model, config)
            return model, used
    except (ImportError, SyntaxError, NameError) as error:
        raise BadInput(
            f"the code of {called(directory)} cannot be run: {type(error).__name__}: {str(error)[:200]}",
            expected="code for this version of mlx-lm, with all packages that it imports",
        ) from error
    except SystemExit as error:  # olmo exits if its package is not installed
        raise BadInput(
            f"mlx-lm cannot load the model in {directory}: {printed.getvalue().strip()[:200]}",
            expected="a model that it can run by itself",
            do="take another model",
        ) from error


def model_classes(config: dict[str, Any]) -> tuple[Any, Any]:
    """Return mlx-lm's classes for a model and its arguments. A GGUF model gets layers for its quantised blocks."""
    is_idefics = config.get("model_type") in IDEFICS_TYPES
    model_class, arguments_class = (llama.Model, IdeficsArguments) if is_idefics else _get_classes(config)
    kinds, prefix = config.get(BLOCKS), _PREFIXES.get(str(config.get("model_type")), "")
    if kinds is not None and config.get("model_type") == "gemma2" and "sliding_window_pattern" in config:
        model_class = partial(WindowedGemma2, window_tokens=config["sliding_window"])
    if kinds is not None and config.get("model_type") in ("qwen3_5", "qwen3_5_moe"):
        model_class, arguments_class = TiledQwen35, qwen3_5.TextModelArgs
    if (
        kinds is None
        and not prefix
        and not is_idefics
        and config.get("model_type") not in (*FAMILIES, *WITH_OTHER_EXPERTS)
    ):
        return model_class, arguments_class

    def build(arguments: Any) -> Any:
        model: Any = model_class(arguments)
        sanitize: Callable[..., Any] = getattr(model, "sanitize", dict)
        if kinds is not None:
            use_blocks(model, kinds)

        def sanitize_known(weights: dict[str, mx.array]) -> Any:
            weights = text_weights(weights) if is_idefics else weights
            # Drop the tensors of an MTP head here, because mlx-lm does so only for some files.
            known = without_head(config, weights if kinds is None else without_unused(weights))
            known = earlier_experts(str(config.get("model_type")), known)
            return sanitize({name.removeprefix(prefix): array for name, array in known.items()})

        model.sanitize = sanitize_known
        return model

    return build, arguments_class


def adapt_weights(model: nn.Module, *, keeps_weights: bool, computes_float32: bool, is_gguf: bool) -> None:
    """Lazily convert a model's weights to the types with which the platform computes."""
    if keeps_weights:
        compute_in_float32(model)
        return
    convert_blocks(model)
    if computes_float32:
        model.set_dtype(mx.float32)
    elif is_gguf:
        # Cast to bfloat16: converted GGUF blocks have float32 scales, which would make the matrix products float32 too.
        model.set_dtype(mx.bfloat16)


def _build(directory: Path, weights: Collection[str]) -> tuple[nn.Module, dict[str, Any]]:
    with reporting_misfits(directory, weights), directory_with(directory, set(weights) - {STORED_ADAPTER}) as chosen:
        return _load(directory, chosen, strict=True)


def _build_from_gguf(
    directory: Path, files: Sequence[Path], config: dict[str, Any]
) -> tuple[nn.Module, dict[str, Any]]:
    header = read_model_header(files, vocabulary=False)
    architecture = architecture_of(header.metadata)
    if (refusal := mlx_refusal(header)) or architecture is None:
        raise BadInput(refusal, do="load it with `--engine llama`")
    if architecture.is_hybrid:  # A hybrid model's stored config lacks MLX's settings (see `gguf_model.derive_files`).
        config = config | mlx_config(header)
    with reporting_misfits(directory, ()):
        build, arguments_class = model_classes(config)
        model = build(arguments_class.from_dict(config))
        set_weights(model, architecture, unfused(model, architecture, gguf_tensors(header), tensor_parts(header)))
    return model, config


@contextmanager
def reporting_misfits(directory: Path, weights: Collection[str]) -> Generator[None]:
    """Context manager that reports errors in building a model from the files `weights` as CorruptModel."""
    try:
        yield
    except (ValueError, TypeError, KeyError, AttributeError, IndexError, RuntimeError, ZeroDivisionError) as error:
        # If config and tensors do not match, mlx-lm's model code fails with any of these.
        reason = f"{type(error).__name__}: {' '.join(str(error).split())[:400]}"
        missing = missing_shards(weights)
        raise CorruptModel(
            f"the model in {directory} cannot be built from its config and tensors ({reason})"
            + (f"; {missing[0]} is missing" if missing else ""),
            expected=f"a model that mlx-lm {mlx_lm.__version__} can load",
            do="pull the model again, or take a conversion made for this version of mlx-lm",
        ) from error


def parameters_of(model: nn.Module) -> dict[str, mx.array]:
    """The model's parameters by path, such as `model.layers.3.mlp.up_proj.weight`."""
    flat: Any = tree_flatten(model.parameters())
    return dict(flat)


def names_by_layer(model: nn.Module) -> list[frozenset[str]]:
    """Return the paths of each layer's parameters.

    Paths are used instead of array ids, because gemma3n replaces arrays while it runs.
    """
    name_of = {id(array): name for name, array in parameters_of(model).items()}
    return [frozenset(name_of[id(array)] for array in parameters_of(layer).values()) for layer in layers_of(model)]


def parameters_read_by(stage: Stage, *, for_outputs: bool = True) -> dict[str, mx.array]:
    """The parameters that a step of `stage` reads, found in the graph of one step.

    If `for_outputs` is False, only the parameters needed to update the caches are returned.
    """
    parameters = parameters_of(stage.model)
    cache = stage.make_cache()
    carried = [mx.zeros(spec.shape, getattr(mx, spec.dtype)) for spec in stage.carried_shapes(1, _WARM_UP_TOKENS)]
    outputs = stage(mx.zeros((1, _WARM_UP_TOKENS), mx.int32), carried, cache)
    results = [*(arrays_in(outputs) if for_outputs else ()), *stage.state_arrays(cache)]
    read = LazyGraph(parameters, results).read_by(range(len(results)))
    # Only long contexts read an indexer, and without an adapter nothing names such modules.
    own = _of_own_layers(stage) if isinstance(stage.model, GeneralModel) else {}
    return {name: array for name, array in parameters.items() if name in read or name in own}


def _parameters_of_states(stage: Stage) -> dict[str, mx.array]:
    """Return the parameters that ranks other than 0 need. Their outputs are unused, so they need no LM head."""
    return _of_own_layers(stage) | parameters_read_by(stage, for_outputs=False)


def _of_own_layers(stage: Stage) -> dict[str, mx.array]:
    own = frozenset[str]().union(*names_by_layer(stage.model)[stage.start : stage.end])
    return {name: array for name, array in parameters_of(stage.model).items() if name in own}


def vocabulary_of(model: nn.Module, structure: Structure) -> int:
    """Number of token ids that have both a row in the embedding and a logit."""
    modules: Any = model.modules()
    rows = [int(m.weight.shape[0]) for m in modules if isinstance(m, nn.Embedding | nn.QuantizedEmbedding)]
    # Only the largest embedding limits the ids. Models with smaller per-layer embeddings check the bounds of those
    # tables themselves.
    return min(structure.logits_size, max(rows, default=structure.logits_size))


def _check_config(directory: Path, config: dict[str, Any], names: list[str]) -> None:
    try:
        check_config(config, where=str(directory), names=names, trusts_code=True)
    except MissingExtra:
        raise
    except BadInput as error:
        # The store checked this config when the model was added, so either the file or mlx-lm's version has changed.
        raise CorruptModel(
            error.what,
            expected=f"a model that mlx-lm {mlx_lm.__version__} knows",
            do=error.do or "take another model, or a newer meshinfer",
        ) from error


def _by_layer(model: nn.Module, wanted: Mapping[str, mx.array]) -> list[dict[str, mx.array]]:
    """Group the wanted parameters: first those outside all layers, then one group per layer."""
    names = names_by_layer(model)
    inside: frozenset[str] = frozenset().union(*names)
    groups = [{name: array for name, array in wanted.items() if name not in inside}]
    groups += [{name: array for name, array in wanted.items() if name in own} for own in names]
    return [group for group in groups if group]


def _sources(as_stored: Mapping[FileTensor, mx.array], groups: list[list[mx.array]]) -> list[list[mx.array]]:
    """Return, for each group, the stored tensors that its computed parameters are derived from.

    Parameters that are used exactly as stored are ignored.
    """
    stored = {id(array) for array in as_stored.values()}
    computed = [[array for array in group if id(array) not in stored] for group in groups]
    if not as_stored or not any(computed):
        return [[] for _ in groups]
    return [[as_stored[tensor] for tensor in sorted(behind)] for behind in tensors_behind(as_stored, computed)]


def read_arrays(directory: Path, arrays: list[mx.array]) -> None:
    try:
        mx.eval(arrays)
    except RuntimeError as error:
        # MLX raises this if a file was changed or removed after its header was checked.
        raise CorruptModel(
            f"the tensors in {directory} cannot be read ({error})", expected="files that do not change", do="try again"
        ) from error


def _warm_up(stage: Stage, after_step: Callable[[], None]) -> None:
    cache = stage.make_cache()
    for length in _WARM_UP_STEPS:
        stage.warm_up(length, cache)
        after_step()
