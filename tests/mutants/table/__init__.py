"""The mutants, with a module for each area."""

from . import (
    attention,
    convolutional,
    exact_waves,
    front_ends,
    inside,
    microbatches,
    overlap,
    processors,
    products,
    programs,
    script_updates,
    split_products,
    tape,
    tape_images,
    used_rows,
)

__all__ = ["MUTANTS"]

MUTANTS = [
    *microbatches.MUTANTS,
    *inside.MUTANTS,
    *attention.MUTANTS,
    *overlap.MUTANTS,
    *products.MUTANTS,
    *split_products.MUTANTS,
    *tape.MUTANTS,
    *convolutional.MUTANTS,
    *used_rows.MUTANTS,
    *front_ends.MUTANTS,
    *exact_waves.MUTANTS,
    *processors.MUTANTS,
    *tape_images.MUTANTS,
    *programs.MUTANTS,
    *script_updates.MUTANTS,
]
