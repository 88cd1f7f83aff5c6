"""Models, data and training. Only this package and ``integrations`` import torch.

The modules directly in this package read, write and observe the user's model and optimizers. Start
with `state`, which reads a torch module as named arrays, and writes them back.

    corrections   corrects a site's training for unlike data: drift, BatchNorm and SCAFFOLD
    demo          the data, models and training of the commands demo, join and doctor
    export        reads pretrained models and their adapters for the command export
    ranks         moves messages and tensors between the ranks of one site

Users import `architecture`, `proximal` and `state` by these paths, so they must stay here.
This module imports nothing, so that the demo's data can be loaded without torch.
"""
