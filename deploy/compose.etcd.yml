# Three nodes on an etcd of three members, all on one machine. docs/guides/operations/deploy.md shows how to use it.
#
#   echo "TOKEN=$(clusterkit token generate)" > .env   # keep it: a node needs it after losing its disk
#   docker-compose --file compose.etcd.yml up --detach
version: "3.8"

# Write access to etcd is full control of the cluster. This etcd has no TLS and no password, so it publishes no port.
x-etcd: &etcd
  image: ${ETCD_IMAGE:-gcr.io/etcd-development/etcd:v3.4.23}
  command: [/usr/local/bin/etcd]
  restart: unless-stopped
  networks: [etcd]

x-etcd-environment: &etcd-environment
  ETCD_DATA_DIR: /data
  ETCD_INITIAL_CLUSTER: etcd-1=http://etcd-1:2380,etcd-2=http://etcd-2:2380,etcd-3=http://etcd-3:2380
  ETCD_LISTEN_PEER_URLS: http://0.0.0.0:2380
  ETCD_LISTEN_CLIENT_URLS: http://0.0.0.0:2379
  # With etcd's default of 1 s, the leases of the nodes expire while etcd elects a leader.
  ETCD_ELECTION_TIMEOUT: "300"
  ETCD_HEARTBEAT_INTERVAL: "30"
  # ClusterKit never compacts etcd, and needs none of its history.
  ETCD_AUTO_COMPACTION_MODE: periodic
  ETCD_AUTO_COMPACTION_RETENTION: 1h

x-node: &node
  image: ${IMAGE:-my-service}
  restart: unless-stopped
  depends_on: [etcd-1, etcd-2, etcd-3]
  networks: [default, etcd]
  # Time for the graceful shutdown. The node needs at most 2 s; your application may need more.
  stop_grace_period: 30s

x-environment: &environment
  TOKEN: ${TOKEN:?set it to the output of "clusterkit token generate"}
  # The nodes find each other in etcd, and need no seeds.
  CLUSTERKIT_ETCD: http://etcd-1:2379,http://etcd-2:2379,http://etcd-3:2379
  CLUSTERKIT_CLUSTER_NAME: ${CLUSTER_NAME:-clusterkit-cluster}
  EXPECT: "3"
  # The application's port.
  PORT: "7301"

services:
  etcd-1:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-1:2379
    volumes: ["etcd-1:/data"]
  etcd-2:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-2:2379
    volumes: ["etcd-2:/data"]
  etcd-3:
    <<: *etcd
    environment:
      <<: *etcd-environment
      ETCD_NAME: etcd-3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://etcd-3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://etcd-3:2379
    volumes: ["etcd-3:/data"]

  node-1:
    <<: *node
    hostname: node-1
    environment: { <<: *environment, NODE_ID: node-1, ADVERTISE_ADDR: "node-1:7300" }
    volumes: ["node-1-on-etcd:/data"]
    ports: ["127.0.0.1:7301:7301"]
  node-2:
    <<: *node
    hostname: node-2
    environment: { <<: *environment, NODE_ID: node-2, ADVERTISE_ADDR: "node-2:7300" }
    volumes: ["node-2-on-etcd:/data"]
    ports: ["127.0.0.1:7302:7301"]
  node-3:
    <<: *node
    hostname: node-3
    environment: { <<: *environment, NODE_ID: node-3, ADVERTISE_ADDR: "node-3:7300" }
    volumes: ["node-3-on-etcd:/data"]
    ports: ["127.0.0.1:7303:7301"]

networks: { etcd: { internal: true } }
# Not the names of compose.yml: both files are one Compose project, and a node refuses a directory of the other control plane.
volumes: { etcd-1: , etcd-2: , etcd-3: , node-1-on-etcd: , node-2-on-etcd: , node-3-on-etcd: }
