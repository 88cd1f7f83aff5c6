"""One connection, from the socket up: dialling, WebSockets, Noise and yamux."""
