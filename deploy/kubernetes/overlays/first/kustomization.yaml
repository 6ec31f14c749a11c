# The node that starts a run inside the cluster. The others join with its invite.
# `bases` and `patchesStrategicMerge` are deprecated, but work in old and new kustomize.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
bases:
  - ../../base
nameSuffix: -first
patchesStrategicMerge:
  - node.yaml
  - disruption.yaml
# First put the run file in this directory.
configMapGenerator:
  - name: murmura-run
    files:
      - run.toml
