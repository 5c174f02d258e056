"""Finds out what this machine offers Wavelet, for `wavelet doctor`."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Literal

from wavelet._utils._torch import self_tests
from wavelet.devices.allocator import (
    INSTALL_TCMALLOC,
    VARIABLE,
    PoolUnavailable,
    allocator_in_use,
    find_or_build,
    find_tcmalloc,
    install_from_environment,
    standard_allocator,
)
from wavelet.devices.attention.native import NativeAttention
from wavelet.devices.building import BuildFailed, find_compiler
from wavelet.tools.report.machine import available_cores, versions


@dataclass(frozen=True)
class Diagnosis:
    """One thing looked at: `good`, `advice` (works, could be better) or `missing`, and a sentence on it."""

    name: str
    status: Literal["good", "advice", "missing"]
    sentence: str


def diagnose() -> Iterator[Diagnosis]:
    """Look at everything that Wavelet depends on."""
    found = versions()
    for name in ("python", "torch", "wavelet"):
        yield Diagnosis(name, "good", str(found[name]))
    yield from _interfaces()
    yield _cores()
    yield _denormals()
    yield _allocator()
    yield _compiler()
    yield _attention()
    yield _cuda()
    yield _distributed()
    yield _pretrained()
    yield _digits()


def _interfaces() -> Iterator[Diagnosis]:
    features = {
        "microbatches": self_tests.MICROBATCHES,
        "skipping and faster kernels": self_tests.FAST_PATH,
        "second wave": self_tests.SECOND_WAVE,
        "asynchronous waves": self_tests.ASYNCHRONOUS_WAVES,
    }
    for feature, interfaces in features.items():
        if reason := self_tests.obstacle(interfaces):
            yield Diagnosis(feature, "missing", f"This stays off, because {reason}.")
        else:
            yield Diagnosis(feature, "good", "The private interfaces of torch that this needs pass their self-tests.")


def _cores() -> Diagnosis:
    import torch

    cores, threads = available_cores(), torch.get_num_threads()
    if cores == 1:
        return Diagnosis("cores", "advice", "One core: two waves have little to overlap here.")
    return Diagnosis("cores", "good", f"{cores} cores, {threads} intra-op threads; waves divide the threads.")


def _denormals() -> Diagnosis:
    import torch

    if torch.set_flush_denormal(True):
        return Diagnosis("denormals", "good", "Tiny numbers can be flushed to zero; the commands do so.")
    return Diagnosis(
        "denormals", "missing", "Tiny numbers cannot be flushed to zero here: steps may slow down near zero loss."
    )


def _allocator() -> Diagnosis:
    try:
        install_from_environment()
    except ValueError as error:
        return Diagnosis("allocator", "missing", str(error))
    used = allocator_in_use()
    if used != standard_allocator():
        return Diagnosis("allocator", "good", f"{used} is in use.")
    advice = [f"{used} is in use; tcmalloc is often faster: {_how_to_preload()}"]
    if sys.platform.startswith("linux"):
        try:
            find_or_build()
        except PoolUnavailable as error:
            cache = " XDG_CACHE_HOME chooses the folder in which it is built." if find_compiler() else ""
            return Diagnosis(
                "allocator", "advice", f"The engine's pool is not used, because {error}.{cache} {advice[0]}"
            )
        if VARIABLE not in os.environ:
            return Diagnosis(
                "allocator", "good", f"{used} is in use, and the default engine builds and uses its own pool."
            )
        advice.append(f"Or one heap for all waves, in less memory: set {VARIABLE}=pool")
    return Diagnosis("allocator", "advice", " ".join(advice))


def _how_to_preload() -> str:
    library = find_tcmalloc()
    return f"set LD_PRELOAD to {library}." if library else f"{INSTALL_TCMALLOC}."


def _compiler() -> Diagnosis:
    compiler = find_compiler()
    if compiler:
        return Diagnosis("compiler", "good", f"{compiler[0]} is there, so --compile can work.")
    return Diagnosis(
        "compiler",
        "advice",
        "No C++ compiler: the pool allocator cannot be built, and --compile will fail on the CPU; install g++.",
    )


def _attention() -> Diagnosis:
    try:
        NativeAttention()
    except BuildFailed as error:
        return Diagnosis(
            "attention", "advice", f"Fast attention runs in plain torch, which is slower, because {error}."
        )
    return Diagnosis("attention", "good", "Fast attention runs its compiled kernel on the CPU.")


def _cuda() -> Diagnosis:
    import torch

    if not torch.cuda.is_available():
        return Diagnosis("cuda", "good", "No CUDA device: waves run on the CPU.")
    name, backend = torch.cuda.get_device_name(), torch.cuda.get_allocator_backend()
    return Diagnosis("cuda", "good", f"{name}, allocator back end {backend}; wavelet doctor --device cuda tries it.")


def _distributed() -> Diagnosis:
    import torch.distributed as dist

    if not dist.is_available() or not dist.is_gloo_available():
        return Diagnosis("distributed", "missing", "No gloo: bench cannot run DDP; use --against plain.")
    others = {"nccl": dist.is_nccl_available(), "mpi": dist.is_mpi_available()}
    names = ["gloo", *(name for name, there in others.items() if there)]
    return Diagnosis("distributed", "good", f"torch.distributed has {', '.join(names)}.")


def _pretrained() -> Diagnosis:
    if missing := [package for package in ("transformers", "peft") if not find_spec(package)]:
        sentence = f"Hugging Face models need {' and '.join(missing)}: pip install 'wavelet-train[pretrained]'"
        return Diagnosis("transformers", "missing", sentence)
    return Diagnosis("transformers", "good", "Hugging Face models can be fine-tuned, also with LoRA.")


def _digits() -> Diagnosis:
    if find_spec("sklearn"):
        return Diagnosis("scikit-learn", "good", "The digits jobs have their data.")
    return Diagnosis("scikit-learn", "missing", "The digits jobs lack their data: pip install scikit-learn")
