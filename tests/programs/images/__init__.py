"""Random programs on images, whose code could notice a memory layout other than the plain loop's."""
