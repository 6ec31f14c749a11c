"""Members teach each other new classes by exchanging only the keys of routed experts.

    python prototypes.py

Federated Reconnaissance (Hendryx et al. 2021, arXiv:2109.00150): a class is the mean of its
examples' features, and means merge exactly, in any order and without forgetting. Adapted: the
features are pixels, not a meta-trained network's, and the members are simulated in one process.
"""

import torch
from sklearn.datasets import load_digits

from murmura.swarm.results.expert_library.expert import Key


def teach(x, y):
    """Return a member's key for each class that it has examples of."""
    return {label: Key.of(x[y == label]) for label in y.unique().tolist()}


def merge(lessons):
    known = {}
    for lesson in lessons:
        for label, key in lesson.items():
            known[label] = known[label] + key if label in known else key
    return known


def classify(known, x):
    nearest = torch.cdist(x, torch.stack([key.mean for key in known.values()])).argmin(1)
    return torch.tensor(list(known))[nearest]


if __name__ == "__main__":
    x, y = map(torch.tensor, load_digits(return_X_y=True))
    lessons = []
    for member, rows in enumerate(torch.arange(1400).chunk(5)):
        rows = rows[(y[rows] - 2 * member) % 10 < 4]  # each has four classes
        lessons.append(teach(x[rows], y[rows]))
        right = (classify(merge(lessons), x[1400:]) == y[1400:]).float().mean()
        print(f"{member + 1} members: {100 * right:.1f} % of all ten digits")
