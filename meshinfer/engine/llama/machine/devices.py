"""Finds llama.cpp's devices, and turns a seat's `Offload` into the parameters with which it loads a model.

llama.cpp counts the LM head as one more layer after the last. It puts the last `n_gpu_layers` on the GPUs, and divides
them in the proportions of `tensor_split`. Tensors whose names match a pattern of `tensor_buft_overrides` stay on the
CPU.
"""

from __future__ import annotations

import ctypes
import os
from functools import cache
from typing import Any

from meshinfer.base.errors import MeshinferError
from meshinfer.engine.llama.library import failure, ggml_function, lc, start_backends
from meshinfer.models.formats.gguf import GgufHeader
from meshinfer.models.formats.gguf_architectures import PRE_TOKENIZER, assumed_pre_tokenizer
from meshinfer.system.hardware.gpu_drivers import reserved_bytes
from meshinfer.system.native.gpu_backends import BACKEND_VARIABLE
from meshinfer.topology.devices import CPU_DEVICE
from meshinfer.topology.engines import LLAMA_ENGINE
from meshinfer.topology.placement import Offload
from meshinfer.wire.found_devices import FoundDevice

_CPU, _GPU, _INTEGRATED_GPU = 0, 1, 2
"""Values of the C enum `ggml_backend_dev_type`. The other device types only assist a CPU or GPU."""
_EXPERTS = r"\.ffn_(gate|up|gate_up|down)_(ch)?exps"
"""Matches the tensor names of routed experts, which can be offloaded to the CPU.

Shared experts and the router are used by every token, so they stay on their layer's device.
"""


class _Properties(ctypes.Structure):
    """Mirrors the C struct `ggml_backend_dev_props`."""

    _fields_ = (
        ("name", ctypes.c_char_p),
        ("description", ctypes.c_char_p),
        ("memory_free", ctypes.c_size_t),
        ("memory_total", ctypes.c_size_t),
        ("type", ctypes.c_int),
        ("bus_id", ctypes.c_char_p),
        ("capabilities", ctypes.c_bool * 32),
    )


class _Override(ctypes.Structure):
    """Mirrors the C struct `llama_model_tensor_buft_override`."""

    _fields_ = (("pattern", ctypes.c_char_p), ("buffer_type", ctypes.c_void_p))


@cache
def _handles() -> dict[str, int]:
    """Map each llama.cpp device's id to its ggml handle, in llama.cpp's order."""
    start_backends()
    # Load the backend explicitly: llama.cpp reads this variable only if it was built without any backend.
    path = os.environ.get(BACKEND_VARIABLE)
    if path and not ggml_function("ggml_backend_load", ctypes.c_void_p, ctypes.c_char_p)(os.fsencode(path)):
        raise failure(f"the backend in {BACKEND_VARIABLE} cannot be loaded", do="unset that variable")
    device_at = ggml_function("ggml_backend_dev_get", ctypes.c_void_p, ctypes.c_size_t)
    name_of = ggml_function("ggml_backend_dev_name", ctypes.c_char_p, ctypes.c_void_p)
    handles = map(device_at, range(ggml_function("ggml_backend_dev_count", ctypes.c_size_t)()))
    return {_text(name_of(handle)): handle for handle in handles}


def find_devices() -> tuple[FoundDevice, ...]:
    """List the CPU and the GPUs with their current free memory. The call initialises the GPU drivers."""
    read = ggml_function("ggml_backend_dev_get_props", None, ctypes.c_void_p, ctypes.POINTER(_Properties))
    backend_of = ggml_function("ggml_backend_dev_backend_reg", ctypes.c_void_p, ctypes.c_void_p)
    name_of = ggml_function("ggml_backend_reg_name", ctypes.c_char_p, ctypes.c_void_p)
    found: list[FoundDevice] = []
    for device_id, handle in _handles().items():
        its = _Properties()
        read(handle, ctypes.byref(its))
        backend = _text(name_of(backend_of(handle)))
        if its.type in (_CPU, _GPU, _INTEGRATED_GPU):
            found.append(
                FoundDevice(
                    CPU_DEVICE if its.type == _CPU else device_id,
                    _text(its.description)[:128],
                    "Metal" if backend == "MTL" else backend[:32],
                    its.memory_total,
                    min(its.memory_free, its.memory_total),
                    is_integrated=its.type == _INTEGRATED_GPU or backend == "MTL",
                    bus_id=_text(its.bus_id)[:32],
                    reserved_bytes=reserved_bytes(_text(its.bus_id)) if its.type == _INTEGRATED_GPU else 0,
                    engine=LLAMA_ENGINE,
                )
            )
    return tuple(found)


def has_discrete_gpu() -> bool:
    return _GPU in map(ggml_function("ggml_backend_dev_type", ctypes.c_int, ctypes.c_void_p), _handles().values())


def _text(value: bytes | None) -> str:
    return (value or b"").decode(errors="replace").strip()


def cpu_experts_pattern(offload: Offload) -> str:
    """A regular expression for the names of the experts that the CPU computes. Empty if there are none."""
    layers = max(offload.cpu_expert_layers, offload.disk_expert_layers)
    return rf"^blk\.({'|'.join(map(str, range(layers)))}){_EXPERTS}" if layers else ""


def model_parameters(offload: Offload, layers: int, after: int = 0) -> Any:
    """The `llama_model_params` for a seat. They must outlive the model, which keeps pointers to their arrays.

    Args:
        offload: the assignment of the seat's layers to devices.
        layers: the seat's number of layers.
        after: number of extra layers after the seat's own. They and the LM head go on the last layer's device.

    Raises:
        MeshinferError: a GPU in `offload` was not found.
    """
    assert offload.gpu_layers <= layers, "a valid placement"
    parameters = lc.llama_model_default_params()
    counts = [each.layers for each in offload.gpus]
    if counts:
        counts[-1] += after + 1
    # Pass the device list even if it is empty: without a list, llama.cpp uses all GPUs.
    gpus = (ctypes.c_void_p * (len(counts) + 1))(*(gpu_handle(each.device_id) for each in offload.gpus))
    split = (ctypes.c_float * lc.llama_max_devices())(*counts)
    overrides = (_Override * 2)()
    if counts and (pattern := cpu_experts_pattern(offload)):
        overrides[0] = _Override(pattern.encode(), ggml_function("ggml_backend_cpu_buffer_type", ctypes.c_void_p)())
        parameters.tensor_buft_overrides = ctypes.addressof(overrides)
    parameters.devices, parameters.tensor_split, parameters.n_gpu_layers = ctypes.addressof(gpus), split, sum(counts)
    parameters.arrays = gpus, split, overrides
    return parameters


def gpu_handle(device_id: str) -> int:
    """The `ggml_backend_dev_t` of a GPU. Raises MeshinferError if it is not there."""
    if device_id == CPU_DEVICE or device_id not in _handles():
        raise MeshinferError(
            f"llama.cpp finds no GPU {device_id} on this node", do="check its driver, then restart meshinfer"
        )
    return _handles()[device_id]


def override_pre_tokenizer(parameters: Any, header: GgufHeader) -> None:
    """Override the model's pre-tokenizer in `parameters` if llama.cpp lacks it, so that the file still loads."""
    if assumed := assumed_pre_tokenizer(header):
        overrides = (lc.llama_model_kv_override * 2)()  # an empty key ends the list
        overrides[0].tag, overrides[0].key = lc.LLAMA_KV_OVERRIDE_TYPE_STR, PRE_TOKENIZER.encode()
        overrides[0].value.val_str = assumed.encode()
        parameters.kv_overrides = overrides
