"""How the C++ kernels are compiled. Nothing here imports torch, since wheels are built without it.

The compiler's flags and the search for a compiler belong here. The kernels themselves are in `devices`.
Read `recipe.py` first.
"""
