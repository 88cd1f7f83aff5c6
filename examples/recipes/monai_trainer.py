"""MONAI's trainer learns to segment synthetic images. Other engines of Ignite work alike.

python monai_trainer.py 1             # prints its ADDRESS
python monai_trainer.py 2 ADDRESS     # in another terminal
"""

import sys

import numpy as np
import torch
from ignite.engine import Events
from monai.data import DataLoader, create_test_image_2d
from monai.engines import SupervisedTrainer
from monai.handlers import CheckpointSaver
from monai.losses import DiceLoss
from monai.networks.nets import UNet

import p2pfl_torrent

EPOCHS = 3
number, address = int(sys.argv[1]), sys.argv[2:]
random = np.random.RandomState(number)
pairs = (
    create_test_image_2d(32, 32, 3, 8, num_seg_classes=1, channel_dim=0, random_state=random)
    for _ in range(16)
)
data = [{"image": image, "label": label} for image, label in pairs]
model = UNet(2, in_channels=1, out_channels=1, channels=(4, 8), strides=(2,))
trainer = SupervisedTrainer(
    device="cpu",
    max_epochs=EPOCHS,
    train_data_loader=DataLoader(data, batch_size=4, shuffle=True),
    network=model,
    optimizer=torch.optim.Adam(model.parameters(), lr=0.01),
    loss_function=DiceLoss(sigmoid=True),
    train_handlers=[CheckpointSaver(f"model-{number}", {"net": model}, save_interval=1)],
)

steps = EPOCHS * trainer.state.epoch_length
site = p2pfl_torrent.attach(
    model,
    address,
    num_samples=len(data),
    total_steps=steps,
    rounds=EPOCHS,
    optimizer=trainer.optimizer,
)


@trainer.on(Events.ITERATION_COMPLETED)
def exchange():
    """Count a step. A handler of EPOCH_COMPLETED would run after those that validate and save."""
    site.step()
    if site.is_between_rounds:  # with federate.min_work, a round can end before the loader does
        trainer.terminate_epoch()


trainer.run()
