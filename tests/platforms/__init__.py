"""Windows, macOS and Arm: what must hold on each, what Linux can imitate of them, and their emulated environments."""
