"""Which kernel for float32 matrix products, if any, is faster than torch's on this processor."""

from wavelet.devices.products import native, split

ProductKernel = native.NativeProduct | split.SplitProduct


def has_faster_kernel() -> bool:
    """Whether the processor suits one of the kernels. This builds nothing."""
    return native.is_faster_than_torch() or split.suits_processor()


def uses_tiles() -> bool:
    """Whether that kernel is the one for AMX."""
    return not native.is_faster_than_torch() and split.suits_processor()


def faster_kernel() -> ProductKernel | None:
    """Return that kernel, or None if there is none or it cannot be loaded."""
    if native.is_faster_than_torch():
        return native.native_product()
    return split.split_product() if split.suits_processor() else None
