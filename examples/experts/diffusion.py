"""Diffusion experts that are trained apart, one for each digit, and sampled together.

    python diffusion.py [DIGIT ...]     draws digits, without the experts named

The flow of all data is the sum of the experts' flows, each weighted by the probability that the
noisy image is its own (decentralized diffusion, arXiv:2501.05450). Removing an expert therefore
removes its data (compartmentalized diffusion, arXiv:2308.01937). Adapted: the papers train a
router on pooled data, and here each expert brings a Gaussian as its key. The members are simulated
in one process.
"""

import sys

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import nn


def noised(images):
    """Return noisy images, their times (0 is clean and 1 is noise), and the flow to predict."""
    noise = torch.randn_like(images)
    t = torch.rand(len(images), 1)
    return images.lerp(noise, t), t, noise - images


class Expert(nn.Module):
    """Trains on a member's images, (n, 64)."""

    def __init__(self, images, steps=600):
        super().__init__()
        self.count = len(images)
        self.mean = images.mean(0)
        variances, self.axes = torch.linalg.eigh(images.T.cov())
        self.variances = variances.clamp(min=0) + 0.05
        self.layers = nn.Sequential(nn.Linear(65, 256), nn.SiLU(), nn.Linear(256, 64))
        optimizer = torch.optim.Adam(self.parameters(), lr=5e-3)
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps)
        for _ in range(steps):
            x, t, flow = noised(images[torch.randint(len(images), (64,))])
            optimizer.zero_grad()
            F.mse_loss(self(x, t), flow).backward()
            optimizer.step()
            schedule.step()

    def forward(self, x, t):
        return self.layers(torch.cat([x, 4 * t - 2], dim=1))

    def log_likelihood(self, x, t):
        variances = (1 - t) ** 2 * self.variances + t**2
        distances = ((x - (1 - t) * self.mean) @ self.axes) ** 2 / variances
        return torch.tensor(self.count).log() - (distances + variances.log()).sum(1) / 2


@torch.no_grad()
def routed_flow(experts, x, t):
    weights = torch.stack([expert.log_likelihood(x, t) for expert in experts]).softmax(0)
    return (weights[..., None] * torch.stack([expert(x, t) for expert in experts])).sum(0)


def draw(experts, count, steps=32):
    x = torch.randn(count, 64)
    for step in range(steps, 0, -1):
        x -= routed_flow(experts, x, torch.full((count, 1), step / steps)) / steps
    return x


def digits():
    x, y = load_digits(return_X_y=True)
    return torch.tensor(x, dtype=torch.float32) / 8 - 1, torch.tensor(y)


if __name__ == "__main__":
    x, y = digits()
    experts = [Expert(x[y == digit]) for digit in range(10) if str(digit) not in sys.argv[1:]]
    shades = (2.5 * (draw(experts, 8) + 1)).clamp(0, 4).long().view(8, 8, 8)
    for line in shades.transpose(0, 1).tolist():
        print("  ".join("".join(" .+*#"[shade] for shade in row) for row in line))
