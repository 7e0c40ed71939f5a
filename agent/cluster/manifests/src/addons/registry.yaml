# Turns on the registry that is part of every agent.
apiVersion: v1
kind: ConfigMap
metadata: {name: bramble-registry, namespace: kube-system}
data: {enabled: "true"}
