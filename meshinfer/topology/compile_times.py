"""Extra time that timeouts allow on a GPU, which compiles its kernels on first use."""

from __future__ import annotations

from meshinfer.topology.card import NodeCard

CUDA_COMPILE_SECONDS = 60.0
"""Extra time allowed for a step on CUDA.

MLX compiles each kernel on first use, in about 2 s, and one step may need twenty. Raising the allowance delays the
detection of a step that hangs; it does not delay the detection of a dead or frozen process.
"""
GPU_FIRST_USE_SECONDS = 300.0
"""Extra timeout for loading, and for the first step with each tensor shape, on CUDA or llama.cpp's GPUs.

Such a step may compile many kernels. An RTX 50 even compiles llama.cpp's from PTX, reportedly for a minute with a
small model. Raising it delays the detection of a first step that hangs; a request ends after 600 s without progress.
"""
_METAL_FIRST_USE_SECONDS = 15.0
"""Extra timeout for the first step with each tensor shape on a Mac. There, MLX compiles only its fused kernels."""


def step_compile_seconds(node: NodeCard) -> float:
    """The extra time that any step may take to compile kernels. Nonzero only on CUDA."""
    return CUDA_COMPILE_SECONDS if node.main_device.is_discrete else 0.0


def shape_compile_seconds(node: NodeCard) -> float:
    """The extra time that MLX may take for the first step of a shape, which compiles its kernels."""
    has_metal = node.main_device.backend == "Metal"
    return GPU_FIRST_USE_SECONDS if node.main_device.is_discrete else _METAL_FIRST_USE_SECONDS * has_metal
