"""The mutants, with a module for each area of the default path."""

from . import (
    attention,
    convolutional,
    engine,
    exact_waves,
    front_ends,
    inside,
    lengths,
    overlap,
    processors,
    products,
    saved_work,
    split_products,
    swapped_weights,
    tape,
    tape_images,
)

__all__ = ["MUTANTS"]

MUTANTS = [
    *engine.MUTANTS,
    *inside.MUTANTS,
    *lengths.MUTANTS,
    *attention.MUTANTS,
    *overlap.MUTANTS,
    *products.MUTANTS,
    *split_products.MUTANTS,
    *tape.MUTANTS,
    *convolutional.MUTANTS,
    *saved_work.MUTANTS,
    *front_ends.MUTANTS,
    *swapped_weights.MUTANTS,
    *exact_waves.MUTANTS,
    *processors.MUTANTS,
    *tape_images.MUTANTS,
]
