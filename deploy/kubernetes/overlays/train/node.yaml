# Starts a private run, or resumes it from its volume, and saves the model beside the data in /files.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: murmura
spec:
  template:
    spec:
      # Holds a new pod back until you have copied the data, so that no run starts on half a file.
      initContainers:
        - name: upload
          image: murmura:0.13.0
          workingDir: /files
          command: ["sh", "-c", "trap 'exit 1' TERM; until [ -e ready ]; do sleep 1; done"]
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: files
              mountPath: /files
      containers:
        - name: murmura
          workingDir: /files
          # Put your job here. Keep --stay: a StatefulSet restarts a container that exits.
          args: ["train", "faq.csv", "--model", "HuggingFaceTB/SmolLM2-135M-Instruct", "--stay"]
          volumeMounts:
            - name: files
              mountPath: /files
  # Claims from templates survive `kubectl delete -k`. `files` has no keys, so other workloads may mount it.
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
    - metadata:
        name: files
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 10Gi
