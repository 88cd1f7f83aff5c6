"""The results of ``arithmetic_check``, written by scripts/record_hashes.py."""

HASHES = {
    "none": "628edc719e60e0d0",
    "fp16": "624a76fda4dc085b",
    "bf16": "c0cb4b1119c9509e",
    "int8": "053875583f1316ac",
    "topk": "c04358ac3acfeb73",
    "progressive": "90b48a3f212fe4bc",
    "averages": "e3ae53ec0b5f099a",
    "means of layers": "206bbccf2ea11557",
    "rounding errors": "bd8015fcb6835de3",
    "thresholds": "8bc3ea8ca9db2693",
    "check sums": "f54b39e11f7ba29e",
    "changes": "9d5cced6c6215a40",
    "robust rules": "a78355576ac8090e",
    "server optimizers": "c381faacfd0b1cf8",
    "secure sums": "7597255c2523b0d5",
}
