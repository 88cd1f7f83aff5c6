// A relay of js-libp2p on loopback. Prints its TCP address and its WebSocket address.

// js-libp2p 3 needs this one function of Node.js 22.
Promise.withResolvers ??= () => {
  const result = {}
  result.promise = new Promise((resolve, reject) => Object.assign(result, { resolve, reject }))
  return result
}

const { noise } = await import('@chainsafe/libp2p-noise')
const { yamux } = await import('@chainsafe/libp2p-yamux')
const { circuitRelayServer } = await import('@libp2p/circuit-relay-v2')
const { identify } = await import('@libp2p/identify')
const { tcp } = await import('@libp2p/tcp')
const { webSockets } = await import('@libp2p/websockets')
const { createLibp2p } = await import('libp2p')

const node = await createLibp2p({
  addresses: { listen: ['/ip4/127.0.0.1/tcp/0', '/ip4/127.0.0.1/tcp/0/ws'] },
  transports: [tcp(), webSockets()],
  connectionEncrypters: [noise()],
  streamMuxers: [yamux()],
  services: {
    identify: identify(),
    // By default a circuit ends after 128 KiB or two minutes.
    relay: circuitRelayServer({ reservations: { applyDefaultLimit: false } })
  }
})
console.log(node.getMultiaddrs().join(' '))
process.stdin.on('end', () => process.exit()).resume()
