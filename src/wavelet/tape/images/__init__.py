"""Runs convolutional networks on channels-last activations with faster kernels, and shows that layout to no other code.

1. A large convolution returns an *image tensor*, a substitute whose values are channels-last. It is *hidden*.
2. The kernels and the safe operators of `wavelet.devices.convolutional` take hidden tensors, and return such.
3. Any other code *exposes* the tensor: its values get the plain loop's strides, once and for good.
4. A gradient gets the plain loop's strides where it reaches a tensor that is not hidden.

The autograd graph has a node for each of the plain loop's, so there is nothing to replay. A backward takes shortcuts
only past tensors that are still hidden, since no hook, ``autograd.grad`` or write can have reached those.

Read `hidden.py` first.
"""
