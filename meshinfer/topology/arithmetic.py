"""The floating-point types of a node's engine, which determine its memory use and the size of its activations."""

from __future__ import annotations

from enum import IntEnum


class Arithmetic(IntEnum):
    """The floating-point types in which an engine holds weights and activations."""

    AS_STORED = 0
    """Weights and activations have the float type of the file (GPUs)."""
    FLOAT32 = 1
    """Weights and activations are converted to float32 (CPUs without the CPU kernels)."""
    FLOAT32_OVER_STORED = 2
    """Activations are float32, weights stay as in the file (CPUs with the CPU kernels)."""

    @classmethod
    def of(cls, computes_float32: bool, keeps_weights: bool) -> Arithmetic:
        if not computes_float32:
            return cls.AS_STORED
        return cls.FLOAT32_OVER_STORED if keeps_weights else cls.FLOAT32

    @property
    def has_kernels(self) -> bool:
        """Whether the engine uses the CPU kernels, which also compute directly on GGUF quantisation blocks."""
        return self is Arithmetic.FLOAT32_OVER_STORED

    @property
    def converts_weights(self) -> bool:
        return self is Arithmetic.FLOAT32
