"""Measures the part of a step that neither more cores nor a GPU shorten: Python and dispatch.

The models have the depths of real ones and tiny widths, so their arithmetic takes next to no time.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from wavelet._utils._torch.tensors import EagerDispatchMode
from wavelet._utils.turns import Spread, speedups, take_turns
from wavelet.engine import Wavelet
from wavelet.tape.entry.mode import inside
from wavelet.testing import as_large_model
from wavelet.tools.report.meters import seconds_of

ENCODER, DECODER, T5 = "BERT, 12 layers", "Llama with LoRA, 30 layers", "T5, 6 + 6 layers"
MODELS = ENCODER, DECODER, T5
RESNET = "ResNet, 50 layers"
"""The model that uses the image kernels in place of skipping."""
_LENGTHS = 12, 4, 6, 8
_VOCABULARY = 100
_WARM_UP = 3
"""The steps before the timed ones, in which the tape and the allocator settle."""


@dataclass(frozen=True)
class HostTime:
    """The milliseconds of a forward and a backward, in the plain loop and as a whole batch with the fast path.

    Args:
        operators: The number of operators that one plain forward calls.
        ratio: The time with the fast path divided by the plain loop's, as the median and the range over the rounds.
    """

    model: str
    operators: int
    plain: Spread
    skipping: Spread
    ratio: Spread
    schedule: str


def measure_host_time(name: str, rounds: int) -> HostTime:
    """Let the plain loop and the engine take turns on one of `MODELS` or on `RESNET`, with one thread."""
    model, batch = narrow_model(name)
    with ExitStack() as stack:
        stack.enter_context(_one_thread())
        stack.enter_context(as_large_model())
        engine = stack.enter_context(Wavelet(model, None, loss_of, skip=True))
        steps: dict[str, Callable[[], Any]] = {
            "plain": lambda: _step_plainly(model, batch),
            "skipping": lambda: engine.backward(batch),
        }
        times = take_turns(steps, _WARM_UP + rounds, lambda way, _: 1000 * seconds_of(steps[way]))
        schedule = str(engine.schedule)
    plain, skipping = (times[way][_WARM_UP:] for way in steps)
    operators = count_operators(lambda: loss_of(model, batch))
    ratio = Spread.of(speedups(plain, over=skipping))
    return HostTime(name, operators, Spread.of(plain), Spread.of(skipping), ratio, schedule)


def count_operators(forward: Callable[[], object]) -> int:
    """Return how many operators a forward calls, views included."""
    with _Counting() as counting:  # type: ignore[no-untyped-call]
        forward()
    return int(counting.operators)


def narrow_model(name: str) -> tuple[nn.Module, dict[str, Tensor]]:
    """Return one of `MODELS` and a padded batch for it, or `RESNET` and two small images."""
    import peft
    import transformers

    library: Any = transformers
    generator = torch.Generator().manual_seed(0)
    if name == RESNET:  # no narrower one would get the kernels
        model = library.ResNetForImageClassification(library.ResNetConfig(embedding_size=16, hidden_sizes=[32] * 4))
        return model, {"pixel_values": torch.randn(2, 3, 64, 64, generator=generator), "labels": torch.arange(2)}

    mask = (torch.arange(max(_LENGTHS)) < torch.tensor(_LENGTHS)[:, None]).long()
    ids = torch.randint(3, _VOCABULARY, mask.shape, generator=generator) * mask
    labels = ids.masked_fill(mask == 0, -100)
    sizes: Any = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "vocab_size": _VOCABULARY}
    if name == ENCODER:
        model = library.BertForSequenceClassification(library.BertConfig(num_hidden_layers=12, **sizes))
        labels = torch.arange(len(ids)) % 2
    elif name == DECODER:
        model = library.LlamaForCausalLM(library.LlamaConfig(num_hidden_layers=30, use_cache=False, **sizes))
        model = peft.get_peft_model(model, peft.LoraConfig(r=4, target_modules="all-linear"))
    else:
        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 32, "num_heads": 2, "vocab_size": _VOCABULARY}
        model = library.T5ForConditionalGeneration(library.T5Config(decoder_start_token_id=0, use_cache=False, **sizes))
    return model, {"input_ids": ids, "attention_mask": mask, "labels": labels}


def loss_of(model: nn.Module, batch: dict[str, Tensor]) -> Any:
    """Return the loss that the model computes itself."""
    return model(**batch).loss


def _step_plainly(model: nn.Module, batch: dict[str, Tensor]) -> None:
    """Keep the open engine from optimizing this forward, and from spending time on each of its modules."""
    with inside(None, is_idle=True):
        loss_of(model, batch).backward()


class _Counting(EagerDispatchMode):
    operators = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.operators += 1
        return func(*args, **(kwargs or {}))


@contextmanager
def _one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)
