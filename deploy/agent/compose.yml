# Three instances of an application, each with `clusterkit-agent` as its sidecar. docs/guides/operations/deploy.md shows how to use it.
#
#   echo "TOKEN=$(clusterkit token generate)" > .env
#   echo "AGENT_TOKEN=$(openssl rand -hex 16)" >> .env
#   IMAGE=my-app docker-compose up --detach
version: "3.8"

# Holds the network of one instance, as in a pod: its application and its agent share 127.0.0.1, and restart on their own.
x-network: &network
  image: ${IMAGE:-my-app}
  entrypoint: [sleep, infinity]
  init: true
  restart: unless-stopped
  # The seed name: it resolves to all nodes.
  networks: { default: { aliases: [my-app-nodes] } }

x-api: &api
  CLUSTERKIT_AGENT_API: 127.0.0.1:7302
  CLUSTERKIT_AGENT_TOKEN: ${AGENT_TOKEN:?set it to 16 or more random characters}

x-app: &app
  image: ${IMAGE:-my-app}
  restart: unless-stopped
  # It must listen at 127.0.0.1:3000.
  environment: { <<: *api, PORT: "3000" }

x-agent: &agent
  image: clusterkit-agent
  restart: unless-stopped
  stop_grace_period: 60s
  command: ["--listen=:7301", "--upstream=3000", "--key=segment:1", "--hooks=/clusterkit"]

x-node: &node
  <<: *api
  TOKEN: ${TOKEN:?set it to the output of "clusterkit token generate"}
  JOIN_ADDR: my-app-nodes:7300
  EXPECT: "3"

# An agent depends on its application, so it stops first and hands the partitions over.
services:
  node-1: { <<: *network, ports: ["127.0.0.1:7301:7301"] }
  app-1: { <<: *app, network_mode: "service:node-1" }
  agent-1:
    <<: *agent
    network_mode: service:node-1
    depends_on: [app-1]
    environment: { <<: *node, NODE_ID: node-1, ADVERTISE_ADDR: "node-1:7300" }
    volumes: ["node-1:/data"]

  node-2: { <<: *network, ports: ["127.0.0.1:7302:7301"] }
  app-2: { <<: *app, network_mode: "service:node-2" }
  agent-2:
    <<: *agent
    network_mode: service:node-2
    depends_on: [app-2]
    environment: { <<: *node, NODE_ID: node-2, ADVERTISE_ADDR: "node-2:7300" }
    volumes: ["node-2:/data"]

  node-3: { <<: *network, ports: ["127.0.0.1:7303:7301"] }
  app-3: { <<: *app, network_mode: "service:node-3" }
  agent-3:
    <<: *agent
    network_mode: service:node-3
    depends_on: [app-3]
    environment: { <<: *node, NODE_ID: node-3, ADVERTISE_ADDR: "node-3:7300" }
    volumes: ["node-3:/data"]

volumes: { node-1: , node-2: , node-3: }
