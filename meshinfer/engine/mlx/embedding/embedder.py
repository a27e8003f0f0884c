"""Loads an embedding model or a reranker, and computes its results (`engine.interface.encoders.Embedder`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import mlx.core as mx
from mlx import nn
from mlx_lm.utils import _get_classes, load_model  # pyright: ignore[reportPrivateUsage] - the default of load_model

from meshinfer.base.errors import BadInput, CorruptModel
from meshinfer.engine.embedder_steps import plan_steps
from meshinfer.engine.interface.arrays import MemoryReading
from meshinfer.engine.mlx.cpu.float32 import compute_in_float32
from meshinfer.engine.mlx.embedding.batch import EmbedderBatch
from meshinfer.engine.mlx.embedding.decoder import PooledDecoder
from meshinfer.engine.mlx.embedding.encoder import EncoderConfig, TextEncoder
from meshinfer.engine.mlx.loading.headers import checked_weights, directory_with
from meshinfer.engine.mlx.loading.loader import LoadObserver, parameters_of, read_arrays, reporting_misfits
from meshinfer.engine.mlx.loading.tensor_uses import PartialFiles, recorded_tensors
from meshinfer.engine.mlx.machine.memory import read_memory, reporting_out_of_memory, wire_weights
from meshinfer.engine.mlx.machine.platform import Platform
from meshinfer.models.formats.adapters import ADAPTER
from meshinfer.models.formats.config import read_json
from meshinfer.models.formats.embedders import ENCODERS, DenseLayer, EmbedderSettings, embedder_settings
from meshinfer.models.formats.filenames import CONFIG, STORED_RANGES, TOKENIZER
from meshinfer.models.formats.safetensors import read_tensor_headers
from meshinfer.wire.embeddings import EmbedderInput

CPU_STEP_TOKENS = 512
GPU_STEP_TOKENS = 4096
"""Maximum tokens per step. Larger steps need more memory, and on a CPU their arrays overflow the caches."""

Network = TextEncoder | PooledDecoder
"""An embedder's network.

Given a batch and the pooling modes, it returns a row for each input: the pooled states, or the logit of its scoring
head. A network whose `can_pack` is False needs a padded batch.
"""


class MlxEmbedder:
    """A loaded embedding model or reranker."""

    def __init__(
        self, network: Network, dense: Sequence[nn.Module], settings: EmbedderSettings, *, is_cpu: bool
    ) -> None:
        self.vocab_size, self.max_tokens = network.vocab_size, settings.max_tokens
        self.dimensions = dimensions_of(network, settings)
        self._network, self._dense, self._settings = network, dense, settings
        self._pads = not (is_cpu and network.can_pack)
        self._step_tokens = CPU_STEP_TOKENS if is_cpu else GPU_STEP_TOKENS

    def read_memory(self) -> MemoryReading:
        return read_memory()

    @reporting_out_of_memory()
    def embed(self, inputs: Sequence[EmbedderInput]) -> bytes:
        if not inputs:
            return b""
        steps = plan_steps([len(each.token_ids) for each in inputs], self._step_tokens, pads=self._pads)
        batch = partial(EmbedderBatch, pads=self._pads, pools_prompt=self._settings.pools_prompt)
        results = [self._step(batch([inputs[index] for index in step])) for step in steps]
        return bytes(memoryview(mx.concatenate(results)[mx.argsort(mx.array(list(chain(*steps))))]))  # pyright: ignore[reportArgumentType]

    def _step(self, batch: EmbedderBatch) -> mx.array:
        x = self._network(batch, self._settings.poolings).astype(mx.float32)
        for layer in self._dense:
            x = layer(x)
        if self._settings.is_normalised:
            x /= mx.maximum(mx.linalg.norm(x, axis=1, keepdims=True), 1e-12)
        mx.eval(x)
        return x


@reporting_out_of_memory()
def load_embedder(
    directory: Path,
    name: str,
    platform: Platform,
    progress: LoadObserver = lambda _loaded, _total, _next: None,
    still_come: Callable[[], bool] = lambda: False,
) -> MlxEmbedder:
    """Load the embedding model or reranker `name` from `directory`.

    See `engine.mlx.loading.loader.load_seat` for the other arguments and the exceptions.
    """
    if (settings := embedder_settings(directory, name)) is None:
        raise BadInput(f"{name} is a language model", expected="an embedding model or a reranker")
    with recorded_tensors() as tensors:
        network = open_network(directory, settings)
    if isinstance(network, PooledDecoder) and settings.head == "yes_no":
        network.answer_ids = _answer_ids(directory, network.vocab_size)
    if platform.keeps_weights:
        compute_in_float32(network)
    elif platform.computes_float32:
        network.set_dtype(mx.float32)
    groups = parameter_groups(network)
    files = PartialFiles(directory, tensors, groups, still_come) if (directory / STORED_RANGES).exists() else None
    tensors.clear()
    sizes = [sum(array.nbytes for array in group) for group in groups]
    for number, group in enumerate(groups):
        report = partial(progress, sum(sizes[:number]), sum(sizes), sizes[number])
        report()
        if files is not None:
            files.wait_for(number, lambda _, report=report: report())
        read_arrays(directory, group)
    dense = [_load_dense(directory, layer) for layer in settings.dense]
    mx.clear_cache()
    wire_weights()
    progress(sum(sizes), sum(sizes), 0)
    return MlxEmbedder(network, dense, settings, is_cpu=platform.is_cpu)


def open_network(directory: Path, settings: EmbedderSettings) -> Network:
    """Build the model with lazy parameters, and check that they fit together. Reads no tensor.

    Raises:
        BadInput: it is a variant that is not implemented.
        CorruptModel: its files do not match.
    """

    def classes(config: dict[str, Any]) -> tuple[Any, Any]:
        if config["model_type"] in ENCODERS:
            return partial(TextEncoder, has_head=bool(settings.head)), EncoderConfig
        model_class, arguments_class = _get_classes(config)

        def build(arguments: Any) -> PooledDecoder:
            return PooledDecoder(model_class(arguments), config, settings.head)

        return build, arguments_class

    if ADAPTER in read_json(directory / CONFIG):
        raise BadInput("an adapter cannot be applied to an embedding model", do="merge it into the weights first")
    weights = checked_weights(directory).files
    with reporting_misfits(directory, weights), directory_with(directory, weights) as chosen:
        network: Any = load_model(chosen, lazy=True, get_model_classes=classes)[0]
        width = network(EmbedderBatch([EmbedderInput((0, 0))], pads=True), settings.poolings).shape[1]
    for layer in settings.dense:
        if layer.inputs != width:
            raise CorruptModel(f"the Dense layer {layer.file} has {layer.inputs} inputs", expected=str(width))
        width = layer.outputs
    return network


def dimensions_of(network: Network, settings: EmbedderSettings) -> int:
    if settings.dense:
        return settings.dense[-1].outputs
    return 1 if settings.head else network.width * len(settings.poolings)


def parameter_groups(network: Network) -> list[list[mx.array]]:
    """Group the parameters: first those outside the layers, then one group for each layer."""
    layers = [list(parameters_of(layer).values()) for layer in network.layers]
    inside = set(map(id, chain(*layers)))
    return [[array for array in parameters_of(network).values() if id(array) not in inside], *layers]


def _load_dense(directory: Path, layer: DenseLayer) -> nn.Module:
    path = directory / layer.file
    if not path.is_file():
        raise CorruptModel(f"{path} is missing", expected="Dense layers as safetensors", do="choose another version")
    read_tensor_headers(path)  # Validate the header, which MLX does not check.
    with reporting_misfits(directory, ()):
        tensors: Any = mx.load(str(path))
        linear = nn.Linear(layer.inputs, layer.outputs, bias="linear.bias" in tensors)
        linear.load_weights(
            [(name.removeprefix("linear."), array.astype(mx.float32)) for name, array in tensors.items()]
        )
    read_arrays(directory, list(parameters_of(linear).values()))
    return nn.Sequential(linear, nn.Tanh()) if layer.has_tanh else linear


def _answer_ids(directory: Path, vocab_size: int) -> tuple[int, int]:
    """Return the token ids of "yes" and "no", whose logits give a reranker's score."""
    model: Mapping[str, Any] = read_json(directory / TOKENIZER).get("model", {})
    vocabulary: Any = model.get("vocab")
    yes, no = (vocabulary.get(word) if isinstance(vocabulary, dict) else None for word in ("yes", "no"))
    if not (isinstance(yes, int) and isinstance(no, int) and 0 <= min(yes, no) <= max(yes, no) < vocab_size):
        raise BadInput(
            "this reranker's vocabulary lacks the tokens `yes` and `no`", expected="a model like Qwen3-Reranker"
        )
    return yes, no
