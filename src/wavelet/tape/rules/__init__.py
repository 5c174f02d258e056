"""The rules by which operators run on lazy tensors. Each is exact in its values, its derivatives and its aliasing.

Most operators have a rule for packed rows, where they treat each token by itself, and another for dense values with
marks. `wavelet.tape.operators.rulebook` says how to write one. Read `elementwise.py` first.
"""

from wavelet.tape.rules import (  # isort: skip  (the rules for packed rows must be asked before those that move marks)
    elementwise,
    conversions,
    views,
    indexing,
    joining,
    moves,
    reductions,
    layers,
    products,
    attention,
    losses,
    libraries,
)

__all__ = [
    "attention",
    "conversions",
    "elementwise",
    "indexing",
    "joining",
    "layers",
    "libraries",
    "losses",
    "moves",
    "products",
    "reductions",
    "views",
]
