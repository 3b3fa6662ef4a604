apiVersion: v2
name: clusterkit
description: An application that embeds ClusterKit, or that runs behind clusterkit-agent
version: 0.1.0
kubeVersion: ">=1.29.0-0"
