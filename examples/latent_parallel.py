"""Video diffusion on several ranks, which send latents alone, as in Latent Parallelism (Wu et al., 2025).

torchrun --nproc-per-node 2 examples/latent_parallel.py

Each step of the sampler cuts the latent video among the ranks: along time, then height, then width, and so on. The
parts overlap, and where they do, the ranks' results are mixed, the more of each the further inside its part it lies. So
seams never stay in one place. The video here is of drifting clouds, for which a filter denoises: nothing is trained.
"""

import argparse
from itertools import pairwise

import torch
import torch.distributed as dist

SHAPE = (16, 32, 32)  # time, height, width
PATCH = 4  # parts begin and end at a multiple


def parts_of(length, size, overlap):
    """For each rank where its part begins and ends, and how much its result counts at each place."""
    borders = [PATCH * round(rank * length / size / PATCH) for rank in range(size + 1)]
    found = []
    for start, end in pairwise(borders):
        first, last = max(0, start - overlap), min(length, end + overlap)
        place = torch.arange(first, last)
        inside = torch.minimum(
            place - start + overlap + 1 if first else torch.full_like(place, length),
            end + overlap - place if last < length else torch.full_like(place, length),
        )
        found.append((first, last, inside.clamp(max=2 * overlap + 1).float()))
    return found


def denoise(latent, step, denoiser, overlap=PATCH):
    """What ``denoiser`` makes of the whole latent, from this rank's part and those of the others.

    Exactly so for a denoiser that looks at each place by itself.
    """
    dim = step % 3
    parts = parts_of(latent.shape[dim], dist.get_world_size(), overlap)
    total = torch.zeros(latent.shape[dim])
    for first, last, weight in parts:
        total[first:last] += weight
    first, last, weight = parts[dist.get_rank()]
    share = (weight / total[first:last]).view([-1 if each == dim else 1 for each in range(3)])
    mixed = torch.zeros_like(latent)
    mixed.narrow(dim, first, last - first).copy_(share * denoiser(latent.narrow(dim, first, last - first), step))
    dist.all_reduce(mixed)
    return mixed


def spectrum(shape):
    """Of clouds: slow and large waves are strong."""
    rates = torch.meshgrid(
        *(torch.fft.fftfreq(length) * scale for length, scale in zip(shape, (24, 12, 12), strict=True)), indexing="ij"
    )
    return 40 / (1 + sum(rate.square() for rate in rates)).pow(2.5)


def noise_levels(count):
    """From noise alone to almost none."""
    return torch.logspace(1.3, -1.3, count + 1)


def cloud_denoiser(levels):
    """The mean of all clouds that noise could have made so (Wiener's filter); beyond its borders a part is mirrored."""

    def denoiser(latent, step):
        mirrored = latent
        for dim in range(3):
            mirrored = torch.cat([mirrored, mirrored.flip(dim)], dim)
        power = spectrum(mirrored.shape)
        clean = torch.fft.ifftn(torch.fft.fftn(mirrored) * power / (power + levels[step].square())).real
        return clean[tuple(map(slice, latent.shape))]

    return denoiser


def sample(step_of, num_steps=30, seed=0):
    """A video from noise; ``step_of(latent, step, denoiser)`` denoises."""
    levels = noise_levels(num_steps)
    denoiser = cloud_denoiser(levels)
    latent = levels[0] * torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed))
    for step in range(num_steps):
        clean = step_of(latent, step, denoiser)
        latent = clean + levels[step + 1] / levels[step] * (latent - clean)
    return latent


def bytes_a_step(size, layers=30, width=1536, channels=16):
    """Of a rank, for this video: latents, and what sequence parallelism sends of a transformer's activations."""
    places, share = SHAPE[0] * SHAPE[1] * SHAPE[2], (size - 1) / size
    latents = 2 * share * 2 * channels * places
    tokens = places / 4  # patches of 1 × 2 × 2
    return latents, 4 * layers * share * 2 * tokens * width / size  # queries, keys, values and results change places


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--picture", default="latent_parallel.png")
    given = parser.parse_args()
    dist.init_process_group("gloo")
    videos = {
        "one device": sample(lambda latent, step, denoiser: denoiser(latent, step)),
        "no overlap, always cut along the width": sample(
            lambda latent, step, denoiser: denoise(latent, 2, lambda part, _: denoiser(part, step), 0)
        ),
        "overlap, and turning cuts": sample(denoise),
    }
    if dist.get_rank() == 0:
        whole = videos["one device"]
        for name, video in videos.items():
            print(f"{name}: differs by {(video - whole).norm() / whole.norm():.1%}")
        latents, activations = bytes_a_step(dist.get_world_size())
        print(f"A step sends {latents / 1e6:.1f} MB of latents; sequence parallelism {activations / 1e6:.0f} MB.")
        draw(videos, given.picture)
    dist.destroy_process_group()


def draw(videos, path):
    """Plot three frames of each video."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        print("To get a picture too, pip install matplotlib.")
        return

    figure = Figure(figsize=(6, 6.6), layout="constrained")
    axes = figure.subplots(3, 3)
    for row, (name, video) in zip(axes, videos.items(), strict=True):
        for place, frame in zip(row, video[:: SHAPE[0] // 3], strict=False):
            place.imshow(frame, cmap="Blues_r", vmin=-2, vmax=2)
            place.set_axis_off()
        row[1].set_title(name, fontsize=10)
    figure.savefig(path, dpi=150)
    print(f"The picture is written to {path}.")


if __name__ == "__main__":
    main()
