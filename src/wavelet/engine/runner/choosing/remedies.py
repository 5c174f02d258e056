"""Advice for the user on how to enable a refused optimization. A cause without advice means that it would not gain."""

from __future__ import annotations

from wavelet.decisions.refusal import Code, Feature, Refusal
from wavelet.engine.runner.choosing.parts import option_of
from wavelet.optimizations.kernels.registry import KERNELS

CHANNELS_LAST_BY_HAND = "On a processor with bf16 units, model.to(memory_format=torch.channels_last) makes them faster."
_MASK = "Give the model the mask, and leave the padding out of pooling, the loss and the outputs."
_CHANGE_OUTSIDE = "Do that outside the loss function."
_SEPARATE = "Use a loss that is a sum or a mean over samples, or keep coupled samples together with split=."
_LATER = "Wavelet tries again at a later batch."

_BY_CODE = {
    Code.TOO_SMALL: "It pays with larger batches or fewer threads.",
    Code.IMAGES_IN_16_BITS: CHANNELS_LAST_BY_HAND,
    Code.OVER_BUDGET: "Raise the budget.",
    Code.TOO_MANY_KINDS: "Remove the strings and keys that change from batch to batch.",
    Code.BATCH_STATISTICS: "It needs BatchNorm to stay in evaluation mode.",
    Code.HOOK: "Remove the hook, or register it only for the batches that need it.",
    Code.COMPILED: "Stop compiling if this gains more.",
    Code.LAZY_PARAMETERS: "The first batch initializes them.",
    Code.SEVERAL_DEVICES: "Move the model to one such device.",
    Code.COMMUNICATES: "Give the engine the unwrapped model if it fits, and communicate outside the loss function.",
    Code.OTHER_RANK: "That rank's schedule has the cause.",
    Code.TORCH_INTERFACE: "Install a version of torch that Wavelet supports; `wavelet doctor` says more.",
    Code.UNKNOWN_SAMPLES: "Say where the samples are with split=.",
    Code.TOO_FEW_SAMPLES: "Use larger batches.",
    Code.NO_TARGETS: _LATER,
    Code.NOT_PADDING: "Pad with one value, and add the mask or the lengths to the batch.",
    Code.CHANGES_STATE: _CHANGE_OUTSIDE,
    Code.SIDE_EFFECT: "Return that value among the outputs of the loss function, or change it outside that function.",
    Code.WRITES_IN_PLACE: "Write to a clone of that tensor.",
    Code.RANDOM_NUMBERS: "Draw the numbers in the data loader.",
    Code.OWN_BACKWARD: "Leave the backward to the engine.",
    Code.EARLIER_GRAPH: "Compute that tensor inside the loss function, or detach it.",
    Code.RECOMPUTES: "Use a memory budget in place of your own recomputation.",
    Code.HIDDEN_CODE: "Call such code inside MyFunction.apply, on a contiguous tensor.",
    Code.READS_CACHE: "Pass use_cache=False.",
    Code.DIFFERENT_RESULT: "Look for code that mixes samples or reads the padding.",
    Code.COUPLES_SAMPLES: _SEPARATE,
    Code.READS_PADDING: _MASK,
    Code.OUTPUT: "Return only tensors with one row for each sample, numbers or strings.",
    Code.TERMS: 'Return the count that the loss is a mean over as "weight".',
    Code.ZERO_GRADIENT: _LATER,
    Code.NOT_AUDITED: _LATER,
    Code.LOSS_CHANGED: _LATER,
    Code.LOSS_RESCALED: _LATER,
    Code.RAISED: "Make the loss accept any subset of a batch, and call extensions inside MyFunction.apply.",
    Code.OWN_FAULT: "Please report this.",
}
_OF_KERNEL_THAT_DIFFERS = (
    "A small difference can be torch's own rounding, which grows with the batch. For a large one, look for code that "
    "depends on a tensor's strides."
)
_OF_DEFAULTS = "Leave out waves=1 and microbatches=1."
_BY_FEATURE = {
    Feature.SPLIT: "Pass microbatches='auto'.",
    Feature.TRIM: "Pass trim=True and microbatches='auto'.",
    Feature.SECOND_WAVE: "Pass waves=2, and give torch at least two threads.",
    Feature.OVERLAP: "",
}
"""The advice for the features that the options leave off, and that have no switch of their own."""


def remedy_for(refusal: Refusal) -> str:
    """Return a sentence of advice, or an empty string if the user can do nothing."""
    is_kernel = any(refusal.feature is kernel.feature for kernel in KERNELS)
    if refusal.code is Code.DIFFERENT_RESULT and is_kernel:  # a kernel sees all samples and all padding
        return _OF_KERNEL_THAT_DIFFERS
    if refusal.code is not Code.NOT_WANTED:
        return _BY_CODE.get(refusal.code, "")
    option = option_of(refusal.feature)
    return _BY_FEATURE.get(refusal.feature, _OF_DEFAULTS) if option is None else f"Pass {option}=True."
