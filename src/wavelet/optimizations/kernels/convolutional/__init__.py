"""The fast kernel for convolutional networks.

It replaces convolutions, normalization and pooling with those of `devices.convolutional`. Read `kernel.py` first.
"""
