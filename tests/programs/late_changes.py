"""Changes by which a loss begins, at some step, to use the activations of single tokens in another way.

Each takes the tokens, their mask and the loss's notes. It returns the tokens that the model goes on with, and may add
a term to the loss, or a value that the program would log.
"""

import random

import torch
from torch.nn import functional as F


def _log(notes, value):
    notes.logged.append(torch.as_tensor(value).detach().double().flatten())


def read_the_padding(tokens, mask, notes):
    notes.terms.append(0.1 * tokens.square().mean())
    return tokens


def read_the_last_column(tokens, mask, notes):
    notes.terms.append(0.1 * tokens[:, -1].sin().mean())
    return tokens


def log_the_padding(tokens, mask, notes):
    _log(notes, tokens.detach().std())
    return tokens


def export_all(tokens, mask, notes):
    _log(notes, tokens.detach().float().numpy())
    return tokens


def log_a_masked_metric(tokens, mask, notes):
    with torch.no_grad():
        _log(notes, (tokens[..., :-1, :].softmax(-1).amax(-1) * mask[:, :-1]).sum())
    return tokens


def log_in_inference_mode(tokens, mask, notes):
    with torch.inference_mode():
        _log(notes, (tokens.tanh() * mask[..., None]).sum())
    return tokens


def mix_samples(tokens, mask, notes):
    return 0.7 * tokens + 0.3 * tokens.roll(1, 0)


def mix_positions(tokens, mask, notes):
    return tokens + 0.3 * tokens.flip(1)


def center_on_all_tokens(tokens, mask, notes):
    return tokens - 0.5 * tokens.mean((0, 1))


def widen_the_mask(tokens, mask, notes):
    notes.terms.append(0.1 * (tokens * F.pad(mask, (1, 0), value=1)[:, :-1, None]).sin().mean())
    return tokens


def write_through_a_view(tokens, mask, notes):
    tokens = tokens.clone()
    tokens[:, 0].mul_(0.5)
    return tokens


def zero_the_padding(tokens, mask, notes):
    tokens = tokens.clone()
    tokens[mask == 0] = 0
    notes.terms.append(0.1 * tokens.square().mean())
    return tokens


def distill_without_a_mask(tokens, mask, notes):
    teacher = (2 * tokens.detach()).softmax(-1)
    notes.terms.append(0.1 * F.kl_div(tokens.log_softmax(-1), teacher, reduction="batchmean"))
    return tokens


def weigh_the_entries(tokens, mask, notes):
    notes.terms.append(
        0.1 * F.l1_loss(tokens.exp(), -torch.ones_like(tokens), weight=mask[..., None].expand_as(tokens))
    )
    return tokens


def scale_the_gradient(tokens, mask, notes):
    if tokens.requires_grad:
        tokens.register_hook(lambda gradient: 0.5 * gradient)
    return tokens


def read_after_the_update(tokens, mask, notes):
    notes.kept.append(tokens)
    return tokens


def pool_with_vmap(tokens, mask, notes):
    notes.terms.append(0.1 * torch.vmap(lambda text, real: (text * real[:, None]).sum(0))(tokens, mask).sin().mean())
    return tokens


def log_the_gradient_of_used_tokens(tokens, mask, notes):
    """The real tokens have been used before the hook, and the padding is used after it."""
    used = tokens.tanh()
    if tokens.requires_grad:
        tokens.register_hook(lambda gradient: _log(notes, gradient.norm()))
    notes.terms.append(0.1 * tokens.square().mean())
    return used


def scale_by_a_running_mean(tokens, mask, notes):
    scale = torch.ones(tokens.size(-1), dtype=tokens.dtype)
    scaled = (tokens - scale) * scale
    scale.data.mul_(0.9)
    return scaled


def branch_on_the_type_in_a_hook(tokens, mask, notes):
    layer = torch.nn.Identity()
    layer.register_forward_hook(lambda _, __, output: output if type(output) is torch.Tensor else 2 * output)
    return layer(tokens)


def _dropout_and_its_repetition(tokens, mask):
    """Return a function that repeats a dropout of the tokens, and counts the real entries with another fate."""
    state, is_real = torch.get_rng_state(), mask.bool()
    was_dropped = F.dropout(tokens.detach().contiguous().cos() + 2, 0.25)[is_real] == 0
    ones = torch.ones(tokens.shape, dtype=tokens.dtype)

    def count_differences(run):
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(state)
            return ((run(lambda values: F.dropout(values, 0.25), ones)[is_real] == 0) != was_dropped).sum()

    return count_differences


def repeat_the_dropout_in_the_backward(tokens, mask, notes):
    count_differences = _dropout_and_its_repetition(tokens, mask)
    term = torch.zeros((), requires_grad=True)
    term.register_hook(lambda _: _log(notes, count_differences(lambda drop, ones: drop(ones))))
    notes.terms.append(term)
    return tokens


def repeat_the_dropout_in_a_transform(tokens, mask, notes):
    count_differences = _dropout_and_its_repetition(tokens, mask)
    _log(notes, count_differences(lambda drop, ones: torch.func.jvp(drop, (ones,), (ones,))[0]))
    return tokens


def find_a_weight_by_its_address(tokens, mask, notes):
    """The weight is large enough for a tape to share its memory, and is written while the tape lives."""
    weight = torch.nn.Parameter(torch.arange(1000.0 * tokens.size(-1)).sin().view(1000, -1).to(tokens.dtype).clone())
    address, projected = weight.data_ptr(), F.linear(tokens.detach(), weight)
    with torch.no_grad():
        weight.mul_(0.5)
    _log(notes, 1000 * (weight.data_ptr() == address))
    _log(notes, projected[mask.bool()].abs().mean())
    return tokens


def branch_with_cond(tokens, mask, notes):
    return torch.cond(mask.sum() % 2 == 0, torch.sin, torch.tanh, (tokens,))


def pool_and_log_the_gradient_of_the_weights(tokens, mask, notes):
    weights = tokens.mean(-1).masked_fill(mask == 0, -torch.inf).softmax(-1)
    term = 0.1 * (weights[:, None] @ tokens).sin().mean()
    if term.requires_grad:
        weights.register_hook(lambda gradient: _log(notes, gradient))
    notes.terms.append(term)
    return tokens


RARE_CHANGES = (
    *(pool_with_vmap, log_the_gradient_of_used_tokens, scale_by_a_running_mean, branch_on_the_type_in_a_hook),
    *(repeat_the_dropout_in_the_backward, repeat_the_dropout_in_a_transform, find_a_weight_by_its_address),
    *(branch_with_cond, pool_and_log_the_gradient_of_the_weights),
)
CHANGES = (
    *(read_the_padding, read_the_last_column, log_the_padding, export_all, log_a_masked_metric, log_in_inference_mode),
    *(mix_samples, mix_positions, center_on_all_tokens, widen_the_mask, write_through_a_view, zero_the_padding),
    *(distill_without_a_mask, weigh_the_entries, scale_the_gradient, read_after_the_update),
)


class LateChanges:
    """Applies a program's changes to the tokens of a text encoder, each from its step on, and some only in that step.

    Attributes:
        terms: What the changes would add to the loss of this step.
        logged: All values that they have logged.
        kept: The tokens that are read only after the update.
    """

    def __init__(self, seed, num_steps, encoder):
        draw = random.Random(f"late changes {seed}")
        self._steps = {}
        for change in draw.sample(CHANGES, draw.choice([0, 1, 1, 2])):
            first = draw.randrange(1, num_steps)
            self._steps[change] = range(first, draw.choice([first + 1, num_steps, num_steps]))
        if draw.random() < 0.25:
            self._steps[draw.choice(RARE_CHANGES)] = range(draw.randrange(1, num_steps), num_steps)
        self.step, self.terms, self.logged, self.kept = 0, [], [], []
        if hasattr(encoder, "tokens"):
            self._tokens, encoder.tokens = encoder.tokens, self._changed_tokens

    def __str__(self):
        return str({change.__name__: steps for change, steps in self._steps.items()})

    @property
    def current(self):
        """The changes that apply in this step, in their order."""
        return [change for change, steps in self._steps.items() if self.step in steps]

    def _changed_tokens(self, text):
        tokens = self._tokens(text)
        for change in self.current:
            tokens = change(tokens, text["attention_mask"], self)
        return tokens

    def take_term(self):
        """Return the last term. A loss that takes a backward by itself has freed the graph of the earlier ones."""
        terms, self.terms = self.terms, []
        return sum(terms[-1:])

    def end_step(self):
        for tokens in self.kept:
            _log(self, tokens)
        self.kept.clear()
        self.step += 1
