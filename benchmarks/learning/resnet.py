"""ResNet-18 (He et al. 2016) with timm's weights, trained on ImageNet.

Defined here because timm needs a torchvision that matches the installed torch.
"""

import torch
from torch import nn
from torch.nn import functional

PRETRAINED = "timm/resnet18.a1_in1k"  # on Hugging Face
Tensor = torch.Tensor


class ResidualBlock(nn.Module):
    """Two convolutions and a shortcut; the parts have the same names as timm's."""

    def __init__(self, inputs: int, outputs: int, stride: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.downsample = None
        if stride > 1 or inputs != outputs:
            shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False)
            self.downsample = nn.Sequential(shortcut, nn.BatchNorm2d(outputs))

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, inputs, h, w] -> [n, outputs, h / stride, w / stride]."""
        y = self.bn2(self.conv2(functional.relu(self.bn1(self.conv1(x)))))
        return functional.relu(y + (x if self.downsample is None else self.downsample(x)))


class ResNet18(nn.Module):
    """A network with 11.2 million weights, and 4,800 running means and variances each."""

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        inputs = 64
        for number, outputs in enumerate((64, 128, 256, 512), 1):
            first = ResidualBlock(inputs, outputs, 1 if number == 1 else 2)
            self.add_module(
                f"layer{number}", nn.Sequential(first, ResidualBlock(outputs, outputs, 1))
            )
            inputs = outputs
        self.fc = nn.Linear(inputs, classes)

    def forward(self, x: Tensor) -> Tensor:
        """float32 [n, 3, h, w] -> logits [n, classes]."""
        x = functional.max_pool2d(functional.relu(self.bn1(self.conv1(x))), 3, 2, 1)
        for number in (1, 2, 3, 4):
            x = self.get_submodule(f"layer{number}")(x)
        return self.fc(x.mean((2, 3)))  # type: ignore[no-any-return]


def pretrained(classes: int, seed: int) -> ResNet18:
    """Return the trained network with a new last layer. The weights are downloaded once."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    torch.manual_seed(seed)
    model = ResNet18(classes)
    weights = load_file(hf_hub_download(PRETRAINED, "model.safetensors"))
    own = {name: value for name, value in weights.items() if not name.startswith("fc.")}
    missing, unexpected = model.load_state_dict(own, strict=False)
    assert (missing, unexpected) == (["fc.weight", "fc.bias"], [])
    return model
