"""The user's model and program, as a peer reads, writes and checks them in the user's thread."""
