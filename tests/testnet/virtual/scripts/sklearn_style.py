"""As scikit-learn's examples: a timed baseline in worker processes, and then the model."""

from time import time

import numpy as np
import torch
from sklearn.datasets import make_classification
from sklearn.ensemble import RandomForestClassifier
from sklearn.model_selection import cross_validate

import p2pfl_torrent


def timed_score(forest, x, y):
    began = time()
    return {"accuracy": forest.score(x, y), "rate": len(x) / (time() - began)}


x, y = make_classification()
forest = RandomForestClassifier(4, n_jobs=2)
scores = cross_validate(forest, x, y, scoring=timed_score, n_jobs=2, error_score="raise")
np.savetxt("results.csv", scores["test_accuracy"])
print(timed_score(forest.fit(x, y), x, y))
model = torch.nn.Linear(20, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with p2pfl_torrent.join(model) as peer:
    for _ in peer.rounds():
        optimizer.zero_grad()
        outputs = model(torch.tensor(x).float())
        torch.nn.functional.cross_entropy(outputs, torch.tensor(y)).backward()
        optimizer.step()
        peer.exchange(num_samples=len(x))
