"""How a node's engine holds and computes floating-point numbers, which decides bytes in memory and on links."""

from __future__ import annotations

from enum import IntEnum


class Arithmetic(IntEnum):
    """Parameters also accept whether everything is float32, as in the first release: False and True are the first two."""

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
        """Whether the CPU kernels compute, also with the blocks of GGUF files."""
        return self is Arithmetic.FLOAT32_OVER_STORED

    @property
    def converts_weights(self) -> bool:
        return self is Arithmetic.FLOAT32
