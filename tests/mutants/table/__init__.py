"""The mutants, with a module for each area of the default path."""

from . import (
    attention,
    audit,
    convolutional,
    engine,
    inside,
    kept_values,
    layout,
    lengths,
    lineage,
    more_padding,
    observing,
    overlap,
    packing,
    products,
    saved_work,
    side_effects,
    skipping_check,
    skipping_operators,
    skipping_reach,
    splitting_batches,
    splitting_check,
    user_state,
)
from .exemptions import EXEMPTIONS

__all__ = ["EXEMPTIONS", "MUTANTS"]

MUTANTS = [
    *skipping_check.MUTANTS,
    *skipping_operators.MUTANTS,
    *skipping_reach.MUTANTS,
    *splitting_check.MUTANTS,
    *splitting_batches.MUTANTS,
    *engine.MUTANTS,
    *inside.MUTANTS,
    *observing.MUTANTS,
    *audit.MUTANTS,
    *more_padding.MUTANTS,
    *kept_values.MUTANTS,
    *lengths.MUTANTS,
    *lineage.MUTANTS,
    *attention.MUTANTS,
    *overlap.MUTANTS,
    *packing.MUTANTS,
    *products.MUTANTS,
    *convolutional.MUTANTS,
    *layout.MUTANTS,
    *side_effects.MUTANTS,
    *saved_work.MUTANTS,
    *user_state.MUTANTS,
]
