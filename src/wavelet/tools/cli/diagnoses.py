"""Finds out what this machine offers Wavelet, for `wavelet doctor`."""

import functools
import os
import shutil
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Literal

import torch
import torch.distributed as dist

from wavelet._utils._torch import processor, self_tests
from wavelet._utils.native import recipe
from wavelet._utils.native.compilers import BuildFailed, find_compiler, how_to_get_compiler, kernel_compilers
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
from wavelet.devices.building import obstacle_to_kernels
from wavelet.devices.convolutional.native import ImageKernels
from wavelet.devices.products import selection
from wavelet.devices.products.native import NativeProduct
from wavelet.devices.products.split import SplitProduct
from wavelet.tools.report.machine import available_cores, versions


@dataclass(frozen=True)
class Diagnosis:
    """The result of one check of `wavelet doctor`.

    Args:
        status: The outcome. ``advice`` means that Wavelet works, but could do better.
        feature: The feature that the conclusion lists as present if the status is good, and otherwise as lacking.
        remedy: A sentence that tells the user what to do.
    """

    name: str
    status: Literal["good", "advice", "missing"]
    sentence: str
    feature: str = ""
    remedy: str = ""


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
    yield _kernels()
    yield _attention()
    yield _products()
    yield _convolutions()
    yield _bf16()
    yield _cuda()
    yield _distributed()
    yield _pretrained()
    yield _digits()


def conclude(diagnoses: Sequence[Diagnosis]) -> dict[str, list[str]]:
    """Return the features that this machine `gets` and `lacks`, and the `remedies`."""
    features = [diagnosis for diagnosis in diagnoses if diagnosis.feature]
    return {
        "gets": [diagnosis.feature for diagnosis in features if diagnosis.status == "good"],
        "lacks": [diagnosis.feature for diagnosis in features if diagnosis.status != "good"],
        "remedies": list(dict.fromkeys(diagnosis.remedy for diagnosis in diagnoses if diagnosis.remedy)),
    }


def _interfaces() -> Iterator[Diagnosis]:
    features = {
        "second wave": (self_tests.SECOND_WAVE, "A backward can run beside the next forward."),
        "early all-reduce": (self_tests.SENDING_EARLY, "An all-reduce can overlap the backward."),
        "exact waves": (self_tests.EXACT_WAVES, "An all-reduce can overlap the next forward."),
        "asynchronous waves": (self_tests.ASYNCHRONOUS_WAVES, "The asynchronous update rules can run."),
    }
    for name, (interfaces, meaning) in features.items():
        if reason := self_tests.obstacle(interfaces):
            remedy = "Update Wavelet, or install a version of torch that its manual lists as tested."
            sentence = f"This stays off, because {reason}: {self_tests.failure_of(interfaces)}."
            yield Diagnosis(name, "missing", sentence, name, remedy)
        else:
            yield Diagnosis(name, "good", meaning, name)


def _cores() -> Diagnosis:
    cores, threads = available_cores(), torch.get_num_threads()
    if cores == 1:
        sentence = "One core: two waves have little to overlap here."
        return Diagnosis("cores", "advice", sentence, "a second core", "Give the process at least two cores.")
    return Diagnosis("cores", "good", f"{cores} cores, {threads} intra-op threads; waves divide the threads.")


def _denormals() -> Diagnosis:
    if torch.set_flush_denormal(True):
        return Diagnosis("denormals", "good", "Tiny numbers can be flushed to zero; the commands do so.")
    sentence = "Tiny numbers cannot be flushed to zero here: steps may slow down near zero loss."
    return Diagnosis("denormals", "missing", sentence, "flushing tiny numbers to zero")


def _allocator() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "allocator", feature="a fast allocator")
    try:
        install_from_environment()
    except ValueError as error:
        return diagnosis("missing", str(error), remedy=f"Correct or unset {VARIABLE}.")
    used = allocator_in_use()
    if used != standard_allocator():
        return diagnosis("good", f"{used} is in use.")
    if sys.platform != "linux":
        return diagnosis("advice", f"{used} is in use. The engine's pool and tcmalloc are for Linux.")
    library = find_tcmalloc()
    remedy = "Use tcmalloc, which is often faster: " + (
        f"set LD_PRELOAD to {library}." if library else f"{INSTALL_TCMALLOC}."
    )
    try:
        find_or_build()
    except PoolUnavailable as error:
        cache = " XDG_CACHE_HOME chooses the folder in which it is built." if find_compiler() else ""
        return diagnosis("advice", f"The engine's pool is not used, because {error}.{cache}", remedy=remedy)
    if VARIABLE in os.environ:
        return diagnosis("advice", f"{used} is in use.", remedy=f"Unset {VARIABLE}, so that the engine uses its pool.")
    return diagnosis("good", f"{used} is in use, and the default engine builds and uses its own pool.")


def _compiler() -> Diagnosis:
    if compiler := find_compiler():
        return Diagnosis("compiler", "good", f"{compiler[0]} is there, so --compile can work.")
    if sys.platform == "win32" and shutil.which("cl"):
        return Diagnosis("compiler", "good", "cl is there, so --compile can work.")
    without_pool = "the pool allocator cannot be built, and " if sys.platform == "linux" else ""
    sentence = f"No system C++ compiler: {without_pool}--compile will fail on the CPU."
    remedy = f"For torch.compile, {how_to_get_compiler(may_be_packaged=False)}."
    return Diagnosis("compiler", "advice", sentence, "torch.compile on the CPU", remedy)


def _kernels() -> Diagnosis:
    variant = recipe.variant_for(processor.current().vectors)
    instructions = "the basic vector instructions" if variant == recipe.BASELINE else variant
    if (recipe.PACKAGED / variant).exists():
        return Diagnosis("kernels", "good", f"They came with the package, for {instructions}.")
    if cause := recipe.why_not_packaged():
        return Diagnosis("kernels", "advice", f"They are built at their first use, because {cause}.")
    return Diagnosis("kernels", "good", f"They are built at their first use, for {instructions}.")


def _attention() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "attention", feature="the compiled attention")
    try:
        NativeAttention()
    except BuildFailed as error:
        sentence = f"Fast attention runs in plain torch, which is slower, because {error}."
        return diagnosis("advice", sentence, remedy=_remedy_for(error))
    return diagnosis("good", "Fast attention runs its compiled kernel on the CPU.")


def _products() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "matrix products", feature="Wavelet's matrix product")
    if not selection.has_faster_kernel():
        processors = "on AMD processors with AVX-512, and under Linux on those with AMX"
        return diagnosis("advice", f"Torch's are used. Wavelet has faster kernels only {processors}.")
    kernel = SplitProduct if selection.uses_tiles() else NativeProduct
    try:
        kernel()
    except BuildFailed as error:
        return diagnosis(
            "advice", f"Torch's are used, which should be slower here, because {error}.", remedy=_remedy_for(error)
        )
    if kernel is SplitProduct:
        sentence = (
            "Large float32 products run Wavelet's kernel for AMX. Its backward errs by about 4e-6, "
            "and fast_products=False turns it off."
        )
        return diagnosis("good", sentence)
    return diagnosis("good", "Linear layers run Wavelet's kernel, which is faster than torch's here.")


def _convolutions() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "convolutions", feature="Wavelet's convolutions")
    try:
        ImageKernels()
    except BuildFailed as error:
        return diagnosis("advice", f"Torch's are used, which are slower, because {error}.", remedy=_remedy_for(error))
    return diagnosis("good", "Convolutional networks run Wavelet's kernels on the CPU.")


def _remedy_for(error: BuildFailed) -> str:
    if obstacle_to_kernels():  # no compiler would help
        return ""
    if any(compiler.is_installed for compiler in kernel_compilers()):
        return f"Find out why a kernel cannot be used: {error}."
    advice = how_to_get_compiler()
    return f"{advice[0].upper()}{advice[1:]}."


def _bf16() -> Diagnosis:
    cpu = processor.current()
    if cpu.has_bf16_units:
        sentence = f"This processor has {cpu.bf16_units.value}. wavelet advise measures what a job gains from bfloat16."
        return Diagnosis("bf16", "good", sentence)
    if cpu.bf16_units is processor.Bf16Units.UNKNOWN:
        return Diagnosis("bf16", "good", "Nothing shows that this processor lacks units for bfloat16.")
    sentence = "This processor has no units for bfloat16, so that is slower than float32."
    remedy = "On this CPU, train in float32: leave out --bf16, and give a trainer bf16=False."
    return Diagnosis("bf16", "advice", sentence, "fast bf16 on the CPU", remedy)


def _cuda() -> Diagnosis:
    if not torch.cuda.is_available():
        return Diagnosis("cuda", "good", "No CUDA device: waves run on the CPU.")
    name, backend = torch.cuda.get_device_name(), torch.cuda.get_allocator_backend()
    remedy = "Before you train on the GPU, try it with wavelet doctor --device cuda."
    return Diagnosis("cuda", "good", f"{name}, allocator back end {backend}.", "a GPU", remedy)


def _distributed() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "distributed", feature="training on several ranks")
    if not dist.is_available() or not dist.is_gloo_available():
        return diagnosis("missing", "No gloo: bench cannot run DDP.", remedy="Leave --ranks out of wavelet bench.")
    others = {"nccl": dist.is_nccl_available(), "mpi": dist.is_mpi_available()}
    names = ["gloo", *(name for name, there in others.items() if there)]
    return diagnosis("good", f"torch.distributed has {', '.join(names)}.")


def _pretrained() -> Diagnosis:
    diagnosis = functools.partial(Diagnosis, "transformers", feature="fine-tuning from the command line")
    if missing := [package for package in ("transformers", "peft") if not find_spec(package)]:
        sentence = f"Hugging Face models need {' and '.join(missing)}."
        return diagnosis("missing", sentence, remedy='Run pip install "wavelet-train[pretrained]".')
    return diagnosis("good", "Hugging Face models can be fine-tuned, also with LoRA.")


def _digits() -> Diagnosis:
    if find_spec("sklearn"):
        return Diagnosis("scikit-learn", "good", "The digits jobs have their data.")
    sentence = "The digits jobs lack their data."
    return Diagnosis("scikit-learn", "missing", sentence, "the digits jobs", "Run pip install scikit-learn.")
