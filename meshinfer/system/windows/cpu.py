"""The processor on Windows: its name, its instruction sets and its kinds of cores."""

from __future__ import annotations

import ctypes
import importlib
import struct
import sys
import winreg
from ctypes import wintypes
from functools import cache

assert sys.platform == "win32"

_PROCESSOR_KEY = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"
_LINUX_NAMES = {
    "SSE3": "pni",
    "SSE41": "sse4_1",
    "SSE42": "sse4_2",
    "FMA3": "fma",
    "BMI": "bmi1",
    "AVX512VNNI": "avx512_vnni",
    "AVX512BF16": "avx512_bf16",
    "AVX512FP16": "avx512_fp16",
    "AVX512VBMI2": "avx512_vbmi2",
}
"""Linux's names for the CPU flags where they differ from numpy's names in lower case."""
_CPUID_CODE = bytes.fromhex("4989d8 89c8 89d1 0fa2 4c89c3 c3")
"""x86-64 code: mov r8, rbx; mov eax, ecx; mov ecx, edx; cpuid; mov rbx, r8; ret."""
_AVX_VNNI_BIT = 1 << 4
_MEM_COMMIT_RESERVE, _MEM_RELEASE, _PAGE_READWRITE, _PAGE_EXECUTE_READ = 0x3000, 0x8000, 0x04, 0x20
_RELATION_PROCESSOR_CORE, _RELATION_CACHE = 0, 2
_CORE = struct.Struct("<IIBB")
"""The beginning of SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX for a core: relation, size, flags, efficiency class."""
_CACHE = struct.Struct("<IIBBHI")
"""The beginning of SYSTEM_LOGICAL_PROCESSOR_INFORMATION_EX for a cache: relation, record size, level, associativity,
line size, cache size.
"""


def processor_name() -> str:
    try:
        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, _PROCESSOR_KEY) as key:
            return str(winreg.QueryValueEx(key, "ProcessorNameString")[0]).strip()
    except OSError:
        return ""


def cpu_flags() -> frozenset[str]:
    """This processor's instruction sets, by Linux's names; empty if numpy does not report them.

    They come from numpy's CPUID query, because `IsProcessorFeaturePresent` covers neither FMA nor F16C.
    """
    try:
        features: dict[str, bool] = importlib.import_module("numpy._core._multiarray_umath").__cpu_features__
    except ImportError, AttributeError:
        return frozenset()
    # Older versions of numpy omit these flags. AVX2 implies the first three, and SSE4.2 implies CX16.
    has_avx2 = features.get("AVX2", False)
    implied = {"BMI": has_avx2, "BMI2": has_avx2, "MOVBE": has_avx2, "CX16": features.get("SSE42", False)}
    features = {**implied, **features, "AVX_VNNI": has_avx2 and _has_avx_vnni()}
    return frozenset(_LINUX_NAMES.get(name, name.lower()) for name, is_present in features.items() if is_present)


@cache
def _has_avx_vnni() -> bool:
    """Query CPUID's leaf 7, because numpy does not report this flag. The processor must have AVX2."""
    return _cpuid_eax(7, 0) >= 1 and bool(_cpuid_eax(7, 1) & _AVX_VNNI_BIT)


def _cpuid_eax(leaf: int, subleaf: int) -> int:
    """The register EAX after CPUID; 0 if a policy forbids generated code."""
    kernel32, region = (
        ctypes.WinDLL("kernel32", use_last_error=True),
        (ctypes.c_void_p, ctypes.c_size_t, wintypes.DWORD),
    )
    allocate, protect, free = kernel32.VirtualAlloc, kernel32.VirtualProtect, kernel32.VirtualFree
    allocate.argtypes, allocate.restype = (*region, wintypes.DWORD), ctypes.c_void_p
    protect.argtypes, free.argtypes = (*region, wintypes.LPDWORD), region
    if not (page := allocate(None, len(_CPUID_CODE), _MEM_COMMIT_RESERVE, _PAGE_READWRITE)):
        return 0
    try:
        ctypes.memmove(page, _CPUID_CODE, len(_CPUID_CODE))
        if not protect(page, len(_CPUID_CODE), _PAGE_EXECUTE_READ, ctypes.byref(wintypes.DWORD())):
            return 0
        return ctypes.CFUNCTYPE(ctypes.c_uint32, ctypes.c_uint32, ctypes.c_uint32)(page)(leaf, subleaf)
    finally:
        free(page, 0, _MEM_RELEASE)


def efficiency_classes() -> list[int]:
    """The efficiency class of each physical core, higher for faster cores. Empty if the call fails."""
    return _last_fields(_RELATION_PROCESSOR_CORE, _CORE)


def cache_sizes() -> list[int]:
    """The bytes of each cache. Empty if the call fails."""
    return _last_fields(_RELATION_CACHE, _CACHE)


def _last_fields(relation: int, beginning: struct.Struct) -> list[int]:
    query = ctypes.WinDLL("kernel32", use_last_error=True).GetLogicalProcessorInformationEx
    query.argtypes = (ctypes.c_int, ctypes.c_void_p, wintypes.LPDWORD)
    size = wintypes.DWORD()
    query(relation, None, ctypes.byref(size))
    records = ctypes.create_string_buffer(size.value)
    if not query(relation, records, ctypes.byref(size)):
        return []
    fields: list[int] = []
    offset = 0
    while offset < size.value:
        _, length, *_, last = beginning.unpack_from(records, offset)
        fields.append(last)
        offset += length
    return fields
