# Two peers learn handwritten digits together: p2pfl-torrent join examples/swarm.yaml --part 1/2
swarm: {name: digits}
federate: {client_num: 2, total_round_num: 5}
bittorrent: {timeout: 60.0}
task: {recipe: digits, partition: "dirichlet(0.5)"}
