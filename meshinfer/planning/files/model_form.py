"""A form of a model: its weights in mlx-lm's format or as a GGUF file, as far as they are known before a download."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal

from meshinfer.base.ids import ModelId
from meshinfer.planning.devices.engines import extra_of
from meshinfer.planning.model_card import EngineCard, LayerCard, ModelCard, TensorBytes
from meshinfer.topology.engines import profile_of

FormName = Literal["mlx", "gguf"]
MLX_FORM: Final = "mlx"
GGUF_FORM: Final = "gguf"
USUAL_BITS: Final = 4
"""Default bits per weight. At about 4 bits, quality is close to the original; with fewer it drops measurably."""

LAYERS = 24
"""Number of layers in an estimated model card. More would model a tight fit better, but slow down planning."""
_HIDDEN, _HEADS, _KV_ELEMENTS, _EXPERTS = 2048, 16, 1024, 128
_BYTES_PER_WEIGHT = 4.5 / 8
_CONVERTED_SHARE, _NARROWED_SHARE = 0.4, 0.2
"""Size changes of Q4_K_M weights, as fractions of their file size.

The weights grow by `_CONVERTED_SHARE` when MLX converts them without the CPU kernels. A GPU then saves
`_NARROWED_SHARE` by holding float32 scales and tensors in 16 bits.
"""


def form_for(engine: str | None) -> str:
    """The file format, `mlx` or `gguf`, that suits the user's choice of engine. Empty if either does."""
    return profile_of(engine or "").form


@dataclass(frozen=True, slots=True)
class ModelForm:
    """One downloadable set of a model's files, MLX or GGUF, in one quantisation. Each set has its own model id."""

    name: FormName
    model_id: ModelId
    size_bytes: int
    """Approximate download size."""
    engines: tuple[str, ...]
    extra: str = ""
    """The optional package that a node needs to run these files. Empty if there is none."""
    active_weights: int = 0
    """Number of weights that one token uses in a mixture of experts. 0 means all weights."""
    splits: bool = True
    grows_if_converted: bool = False
    """Whether MLX converts these weights to a larger format when it runs without the CPU kernels."""
    is_mxfp4: bool = False
    has_resident_experts: bool = False
    """Whether MLX must keep all experts in memory (see `ModelCard.has_resident_experts`)."""
    bits: float = USUAL_BITS
    """Nominal bits per weight, by which a model's quantisations are ranked for quality."""
    is_reduced: bool = False
    """Whether these files are quantised more coarsely than the model's default. Using them needs the user's consent."""
    describe: Callable[[], ModelCard] | None = field(default=None, compare=False, repr=False)
    """Builds the model card for these files. It is called lazily, since most commands do not need it."""

    @classmethod
    def of(cls, card: ModelCard, size_bytes: int) -> ModelForm:
        """Describe the files of a model whose card is known, because it is stored or its headers were read."""
        name = GGUF_FORM if card.engines else MLX_FORM
        return cls(name, card.model_id, size_bytes, card.engine_names, card.extra, describe=lambda: card)

    @property
    def card(self) -> ModelCard:
        return self.describe() if self.describe else self.estimated_card()

    @property
    def useful_extra(self) -> str:
        """The optional package that these files need, or that adds an engine for them. Empty if there is none."""
        return extra_of(self.engines) or self.extra

    @property
    def title(self) -> str:
        return self.name.upper()

    def estimated_card(self) -> ModelCard:
        """Estimate a model card from the file size and active weights, for use when the real card is unknown."""
        size = self.size_bytes // LAYERS
        active = min(size, int(self.active_weights * _BYTES_PER_WEIGHT) // LAYERS or size)
        # Assume that half of the active weights lie outside the experts.
        expert = (size - active // 2) // _EXPERTS if self.active_weights else 0
        layer = LayerCard(
            weights=self._stored(size),
            kv_elements_per_token=_KV_ELEMENTS,
            flops_per_token=int(2 * active / _BYTES_PER_WEIGHT),
            attention_flops_per_pair=4 * _HIDDEN,
            experts=_EXPERTS if expert else 0,
            experts_per_token=max(1, round(active / 2 / expert)) if expert else 0,
            expert=self._stored(expert),
        )
        cut_points = tuple(range(1, LAYERS)) if self.splits else ()
        is_gguf = self.name == GGUF_FORM
        return ModelCard(
            model_id=self.model_id,
            digest="estimated",
            model_type="estimated",
            hidden_size=_HIDDEN,
            vocab_size=128_000,
            max_context_tokens=32_768,
            layers=(layer,) * LAYERS,
            cut_points=cut_points,
            embedding=TensorBytes(),
            head=TensorBytes(),
            tied_embeddings=False,
            activation_elements_per_token=_HIDDEN,
            float_bytes_per_element=2,
            intermediate_size=4 * _HIDDEN,
            attention_heads=_HEADS,
            weight_kind="mxfp4" if self.is_mxfp4 else "q4_k" if is_gguf else "q4g64",
            extra=self.extra,
            engines=tuple(EngineCard(engine, cut_points) for engine in self.engines if is_gguf),
            mixes_engines=len(self.engines) > 1,
            has_resident_experts=self.has_resident_experts,
        )

    def _stored(self, size_bytes: int) -> TensorBytes:
        grown = size_bytes if self.grows_if_converted else 0
        return TensorBytes(
            size_bytes, converted_bytes=int(grown * _CONVERTED_SHARE), narrowed_bytes=int(grown * _NARROWED_SHARE)
        )
