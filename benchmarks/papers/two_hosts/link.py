"""Changes the rate of the link between two simulated hosts while their ranks run."""

import torch.distributed as dist

from wavelet.tools.bench.hosts import INTERFACE, ip, tc

SECONDS_OF_BURST, QUEUE = 0.002, "50ms"
"""As on the links of `Hosts`."""
MIN_BURST_BYTES = 2**17
"""Two of the largest packets. A packet above the burst would be cut into frames by the core that is to compute."""


class AdjustableLink:
    """This rank's end of an unlimited link. With two hosts, limiting what each sends limits what each receives."""

    ddp_hook = None

    def __init__(self) -> None:
        self._namespace = ip("netns", "identify").strip()
        if not self._namespace.startswith("wavelet-"):
            raise RuntimeError("This rank is not on a simulated host, and the machine's own link must keep its rate.")
        self._rate: int | None = None

    def set_rate(self, rate: int | None) -> None:
        """On both ranks, limit the link to so many bits a second, or lift the limit."""
        if rate == self._rate:
            return
        dist.barrier()  # packets that are still queued would be dropped
        if rate is None:
            tc("-netns", self._namespace, "qdisc", "delete", "dev", INTERFACE, "root")
        else:
            burst = max(round(rate / 8 * SECONDS_OF_BURST), MIN_BURST_BYTES)
            limits = "rate", f"{rate}bit", "burst", str(burst), "latency", QUEUE
            tc("-netns", self._namespace, "qdisc", "replace", "dev", INTERFACE, "root", "tbf", *limits)
        self._rate = rate
        dist.barrier()
