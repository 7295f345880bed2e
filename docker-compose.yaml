# Three peers without credentials, for evaluation only. gRPC, HTTP and the console are on ports 6355, 6455 and 6555,
# and MySQL is on ports 3306, 3307 and 3308. Use Docker Engine 28.0 or later, because earlier versions let other
# machines on the local network reach ports that are published on 127.0.0.1.
x-peer: &peer
  image: z4
  pull_policy: never
  init: true
  restart: unless-stopped
  stop_grace_period: 15s

x-settings: &settings
  Z4_JOIN: peer1:6356,peer2:6356,peer3:6356
  Z4_INSECURE: "true"

services:
  peer1:
    <<: *peer
    build: .  # The other services reuse this image.
    environment: {<<: *settings, Z4_PEER_ID: peer1}
    ports: ["127.0.0.1:6355:6355", "127.0.0.1:3306:3306"]
    volumes: ["peer1:/var/lib/z4"]

  peer2:
    <<: *peer
    environment: {<<: *settings, Z4_PEER_ID: peer2}
    ports: ["127.0.0.1:6455:6355", "127.0.0.1:3307:3306"]
    volumes: ["peer2:/var/lib/z4"]

  peer3:
    <<: *peer
    environment: {<<: *settings, Z4_PEER_ID: peer3}
    ports: ["127.0.0.1:6555:6355", "127.0.0.1:3308:3306"]
    volumes: ["peer3:/var/lib/z4"]

  # Creates and consumes sample tasks. Remove this service if you do not want sample data.
  demo:
    <<: *peer
    command: demo -t peer1:6355,peer2:6355,peer3:6355
    healthcheck: {disable: true}

volumes:
  peer1:
  peer2:
  peer3:
