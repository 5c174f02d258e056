"""Code that takes tensors past ``__torch_function__``: custom functions, TorchScript, DDP and checkpoints.

Read `interceptors.py` first.
"""
