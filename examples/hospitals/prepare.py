"""Downloads the model, and writes stand-in pictures for three hospitals into sites/1 to sites/3.

The pictures are the handwritten digits of E. Alpaydin and C. Kaynak (UCI Machine Learning
Repository), which come with scikit-learn. Each digit is most frequent at one hospital.
"""

from pathlib import Path

import numpy as np
from PIL import Image
from sklearn.datasets import load_digits
from transformers import AutoModelForImageClassification

MODEL, SITES = "microsoft/resnet-18", 3


def write_pictures(root):
    """Write each picture as ROOT/SITE/train/CLASS/NUMBER.png, and every fifth into test instead."""
    digits, chance = load_digits(), np.random.default_rng(0)
    for number, (pixels, label) in enumerate(zip(digits.images, digits.target, strict=True)):
        site = label % SITES if chance.random() < 0.5 else chance.integers(SITES)
        folder = root / str(site + 1) / ("train" if number % 5 else "test") / str(label)
        folder.mkdir(parents=True, exist_ok=True)
        Image.fromarray((pixels * 255 / 16).astype(np.uint8)).save(folder / f"{number}.png")


if __name__ == "__main__":
    AutoModelForImageClassification.from_pretrained(MODEL)  # a fleet's peers have no internet
    write_pictures(Path("sites"))
    print(f"{MODEL} is downloaded, and the pictures are in sites.")
