# A cluster of three nodes on one machine, each with its own volume. docs/guides/operations/deploy.md shows how to use it.
#
#   echo "TOKEN=$(clusterkit token generate)" > .env   # keep it: a node needs it after losing its disk
#   docker-compose up --detach
version: "3.8"

x-node: &node
  image: ${IMAGE:-my-service}
  restart: unless-stopped
  # The seed name: it resolves to all nodes, including those that are not ready, whatever their addresses.
  networks: { default: { aliases: [my-service-nodes] } }
  # Time for the graceful shutdown. The node needs at most 2 s; your application may need more.
  stop_grace_period: 30s

x-environment: &environment
  TOKEN: ${TOKEN:?set it to the output of "clusterkit token generate"}
  JOIN_ADDR: my-service-nodes:7300
  EXPECT: "3"
  # The application's port.
  PORT: "7301"

services:
  node-1:
    <<: *node
    hostname: node-1
    environment: { <<: *environment, NODE_ID: node-1, ADVERTISE_ADDR: "node-1:7300" }
    volumes: ["node-1:/data"]
    ports: ["127.0.0.1:7301:7301"]
  node-2:
    <<: *node
    hostname: node-2
    environment: { <<: *environment, NODE_ID: node-2, ADVERTISE_ADDR: "node-2:7300" }
    volumes: ["node-2:/data"]
    ports: ["127.0.0.1:7302:7301"]
  node-3:
    <<: *node
    hostname: node-3
    environment: { <<: *environment, NODE_ID: node-3, ADVERTISE_ADDR: "node-3:7300" }
    volumes: ["node-3:/data"]
    ports: ["127.0.0.1:7303:7301"]

  # Two more nodes, which start with `--profile more`.
  node-4:
    <<: *node
    hostname: node-4
    profiles: [more]
    environment: { <<: *environment, NODE_ID: node-4, ADVERTISE_ADDR: "node-4:7300" }
    volumes: ["node-4:/data"]
  node-5:
    <<: *node
    hostname: node-5
    profiles: [more]
    environment: { <<: *environment, NODE_ID: node-5, ADVERTISE_ADDR: "node-5:7300" }
    volumes: ["node-5:/data"]

volumes: { node-1: , node-2: , node-3: , node-4: , node-5: }
