"""torchvision's ``ImageFolder`` at sites that do not all have every class.

python image_folder.py 1             # reads images-1/CLASS/*.png, and prints its ADDRESS
python image_folder.py 2 ADDRESS     # reads images-2, in another terminal
"""

import sys
from unicodedata import normalize

import torch
from safetensors.torch import save_file
from torch import nn
from torchvision import datasets, transforms

import p2pfl_torrent

EPOCHS = 40
number, address = int(sys.argv[1]), sys.argv[2:]
prepare = transforms.Compose([transforms.Resize((8, 8)), transforms.ToTensor()])
data = datasets.ImageFolder(f"images-{number}", prepare)

# ImageFolder numbers the folders that it finds, so a missing class would shift all later ones.
common = p2pfl_torrent.agree(address, names={"classes": data.classes})
classes = common.names["classes"]
data.target_transform = lambda own: classes.index(normalize("NFC", data.classes[own]))

torch.manual_seed(0)
model = nn.Sequential(nn.Flatten(), nn.Linear(192, 64), nn.ReLU(), nn.Linear(64, len(classes)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
site = p2pfl_torrent.attach(
    model, config=common.config, num_samples=len(data), epochs=EPOCHS, sync=True
)
for _ in range(EPOCHS):
    for x, y in torch.utils.data.DataLoader(data, batch_size=32, shuffle=True):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        site.step()
    site.sync()
weights = {name: each.cpu().contiguous().clone() for name, each in model.state_dict().items()}
save_file(weights, f"model-{number}.safetensors", {"classes": "\n".join(classes)})
