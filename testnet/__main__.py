"""``python -m testnet``."""

import sys

from testnet.entry import main

if __name__ == "__main__":
    sys.exit(main())
