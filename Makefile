# The tutorial's way to the image `matrixkv`. All other commands are in the justfile.

# A folder has this name too.
.PHONY: docker
docker:
	bash docker/build.sh
