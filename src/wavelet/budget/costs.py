"""Estimates from a profile how much memory training needs and how fast it runs.

A `Profile` holds the measured memory and time of each block of the model. An `Interlock` is a table that says how far
earlier backwards must be before a forward starts each block. `Contention` is the factor by which work slows down while
another wave runs.
"""

from wavelet.budget.interlock import Chain, Interlock
from wavelet.budget.profile import NO_CONTENTION, Contention, Profile
from wavelet.budget.seconds import seconds_per_batch
from wavelet.waves.update_rules import rule_named

SMALL_BYTES = 3 * 2**17
"""An allowance for Python objects, and for libraries that allocate outside torch."""


def chain_of(profile: Profile, waves: int) -> Chain:
    """Return the profile's memory and time per block, with the times that apply when ``waves`` waves run."""
    timing = profile.timing(waves)
    first, *others = timing.seconds.forward
    forward = (first + timing.between, *others)
    backward, update = timing.seconds.backward, timing.seconds.update
    return Chain((0, *profile.bytes.rising), (*profile.bytes.falling, profile.bytes.turn, 0), forward, backward, update)


def one_wave_bytes(profile: Profile) -> int:
    """Return the peak step memory of one wave running alone."""
    return profile.peak + overhead_bytes(profile)


def overhead_bytes(profile: Profile) -> int:
    """Return the step memory outside the batches in flight: the loader's next batch, and small allocations."""
    return profile.batch_bytes + SMALL_BYTES


def resting_bytes(profile: Profile, waves: int, update: str, accumulate: int) -> int:
    """Return the bytes of weights, optimizer states and buffers, and what rule and exchange keep between updates."""
    weights, states, gradients = rule_named(update).holds(waves, accumulate)
    return (
        weights * (profile.parameter_bytes - profile.shared_bytes)
        + profile.shared_bytes
        + states * profile.optimizer_bytes
        + gradients * profile.gradient_bytes
        + (waves + 2) * profile.buffer_bytes  # one copy per wave, the user's model and the snapshot
        + (waves + 1 if waves > 1 else 1) * profile.library_bytes  # one per wave's thread, and the caller's
        + profile.exchange_bytes
    )


def predict(profile: Profile, interlock: Interlock, update: str, accumulate: int) -> float:
    """Predict the samples per second under an interlock, by simulation with the measured contention."""
    waves = interlock.num_waves
    contention = contention_under(profile, interlock)
    round_size = waiting_round(waves, update, accumulate)
    return profile.samples / seconds_per_batch(chain_of(profile, waves), interlock, contention, round_size=round_size)


def waiting_round(waves: int, update: str, accumulate: int) -> int:
    """Return the number of microbatches after which all waves wait for an update, or 0 if they never do."""
    return waves * -(-accumulate // waves) if rule_named(update).shares_weights else 0


def contention_under(profile: Profile, interlock: Interlock) -> Contention:
    """Estimate the slowdown under an interlock, from how much waiting the interlock demands.

    The profile has measured it for waves that never wait, and under the tightest table, in which block j waits until
    the previous backward has finished j blocks. This interpolates between the two.
    """
    if interlock.num_waves == 1:
        return NO_CONTENTION
    tightest = interlock.num_blocks * (interlock.num_blocks + 1) / 2
    share = min(1.0, sum(entry[0] for entry in interlock.entries) / tightest)
    timing = profile.timing(interlock.num_waves)
    free, tight = timing.contention, timing.tight
    return Contention(*(one + share * (other - one) for one, other in zip(free, tight, strict=True)))
