# Four GPUs as one peer, in a collective or gossip run. The node uses as many as the pod is given.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      containers:
        - name: murmura
          env:
            - name: MURMURA_DEVICE
              value: all
          resources:
            requests:
              cpu: "6"
              memory: 64Gi
            limits:
              memory: 128Gi
              nvidia.com/gpu: "4"
          volumeMounts:
            - name: shared-memory
              mountPath: /dev/shm
      volumes:
        # NCCL needs more than a container's default of 64 MB.
        - name: shared-memory
          emptyDir:
            medium: Memory
            sizeLimit: 2Gi
