"""Keras 3 with its backend torch, in which every model is a ``torch.nn.Module``.

KERAS_BACKEND=torch python keras_fit.py 1             # prints its ADDRESS
KERAS_BACKEND=torch python keras_fit.py 2 ADDRESS     # in another terminal
"""

import sys

import keras
import numpy as np

import p2pfl_torrent

EPOCHS = 3
number, address = int(sys.argv[1]), sys.argv[2:]
x = np.random.default_rng(number).normal(size=(1000, 16))
y = x[:, :4].argmax(1)
model = keras.Sequential(
    [
        keras.Input((16,)),  # builds the weights, which attach needs
        keras.layers.Dense(32, activation="relu"),
        keras.layers.BatchNormalization(),
        keras.layers.Dropout(0.1),
        keras.layers.Dense(4, activation="softmax"),
    ]
)
model.compile("adam", "sparse_categorical_crossentropy", metrics=["accuracy"])

# Keras keeps moving averages in frozen parameters, which are not exchanged by default.
# They travel exactly, since a lossy codec could make a variance negative.
site = p2pfl_torrent.attach(
    model,
    address,
    num_samples=len(x),
    epochs=EPOCHS,
    sync=True,
    chunk__frozen="send",
    chunk__compression="none",
)
exchange = keras.callbacks.LambdaCallback(
    on_train_batch_end=lambda _, logs: site.step(logs["loss"]),
    on_epoch_end=lambda *_: site.sync(),
)
save = keras.callbacks.ModelCheckpoint(f"model-{number}.keras")
model.fit(x, y, epochs=EPOCHS, callbacks=[exchange, save], verbose=2)  # exchange comes first
