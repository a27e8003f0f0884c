"""The environment variables with which llama.cpp's backends choose their GPUs. They count until its first use in a process."""

from __future__ import annotations

from meshinfer.system.native.c_runtime import set_variables

BACKEND_VARIABLE = "GGML_BACKEND_PATH"
"""The library of a further backend, built from the same version of llama.cpp."""
VULKAN_VARIABLE = "GGML_VK_VISIBLE_DEVICES"
"""Numbers of the Vulkan devices to use. It is the only way to get a software renderer."""
_WITHOUT_GPUS = {
    "GGML_DISABLE_VULKAN": "1",
    "GGML_METAL_DEVICES": "0",
    "CUDA_VISIBLE_DEVICES": "-1",
    "HIP_VISIBLE_DEVICES": "-1",
}


def hide_gpus() -> None:
    """Let llama.cpp start no GPU in this process. A GPU's context takes memory, and its driver may crash or hang."""
    set_variables(_WITHOUT_GPUS | {BACKEND_VARIABLE: ""})
