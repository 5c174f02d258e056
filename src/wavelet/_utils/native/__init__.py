"""How the C++ kernels are compiled. Nothing here imports torch, since wheels are built without it."""
