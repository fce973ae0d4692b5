from .service import LakeService as LakeService
