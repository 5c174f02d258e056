"""The C++ kernels for convolutional networks. All take float32 images in the channels-last layout.

Convolutions, normalization and pooling belong here. Read `convolution.py` first.
"""
